package redsynclock

import (
	"errors"
	"testing"

	"github.com/go-redsync/redsync/v4"
	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/base/lag"
)

func TestOnlyASilentMajorityIsAnOutage(t *testing.T) {
	silent, overloaded := &redsync.RedisError{Err: errors.New("no reply")}, &redsync.RedisError{Err: lag.ErrOverloaded}
	servers, taken := make(quorum, 3), &redsync.ErrNodeTaken{}
	assert.NotErrorIs(t, servers.blame(errors.Join(errors.Join(overloaded, silent), silent)), lag.ErrOverloaded)
	assert.ErrorIs(t, servers.blame(errors.Join(overloaded, silent)), lag.ErrOverloaded)
	assert.ErrorIs(t, servers.blame(errors.Join(overloaded, silent, taken)), lag.ErrOverloaded)
}
