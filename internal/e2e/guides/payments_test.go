package guides_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/reqlock/reqlock/internal/testkit/pgtest"
	"github.com/reqlock/reqlock/middleware/replay"
)

func TestPaymentGuide(t *testing.T) {
	binary, db := build(t, firstBlock(t, "payments.md", "go")), pgtest.Database(t)
	pgtest.Exec(t, db, firstBlock(t, "payments.md", "sql"))
	pods := []pod{startPod(t, binary, "DATABASE_URL="+db), startPod(t, binary, "DATABASE_URL="+db)}

	assert.Equal(t, http.StatusBadRequest, pods[0].send(t, "ann", "POST /orders/42/pay", "").StatusCode)
	for i, step := range []struct {
		user, order, idempotencyKey string
		status                      int
		body, replayed              string
	}{
		{"eve", "42", "a", 401, "", ""},
		{"ann", "42", "a", 201, `{"payment":1}`, ""},
		{"ann", "42", "a", 201, `{"payment":1}`, "true"},
		{"bob", "42", "b", 410, "already paid", ""},
		{"ann", "43", "c", 404, "does not exist", ""},
	} {
		resp := pods[i%2].send(t, step.user, "POST /orders/"+step.order+"/pay", "", "Idempotency-Key", step.idempotencyKey)
		assert.Equal(t, step.status, resp.StatusCode, step)
		assert.Contains(t, bodyOf(t, resp), step.body, step)
		assert.Equal(t, step.replayed, resp.Header.Get(replay.ReplayedHeader), step)
	}
	var payments int
	require.NoError(t, pgtest.Pool(t, db).QueryRow(t.Context(), "SELECT count(*) FROM payments").Scan(&payments))
	assert.Equal(t, 1, payments)
	for _, p := range pods {
		p.shutDown(t)
	}
}
