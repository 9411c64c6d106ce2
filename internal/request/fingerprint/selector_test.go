package fingerprint_test

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/reqlock/reqlock/internal/request/fingerprint"
)

func compares(rules fingerprint.Rules, name string) bool {
	name = http.CanonicalHeaderKey(name)
	return rules.Sum(request(name, "1"), nil) != rules.Sum(request(name, "2"), nil)
}

func TestSelectorsAreComparedOnlyWithoutAnIdempotencyKey(t *testing.T) {
	for _, name := range []string{
		"X-Tenant-ID", "Tenant", "TenantID", "workspace_id", "X-Org-Slug", "X-Team-UUID", "X-Tenant-Code", "X-Shop-Name",
		"Stripe-Account", "OpenAI-Project", "X-HTTP-Method-Override", "X-Amz-Target", "SOAPAction", "X-TC-Action", "On-Behalf-Of",
	} {
		assert.True(t, compares(fingerprint.Rules{ByCaller: true}, name), name)
		assert.False(t, compares(fingerprint.Rules{ByCaller: true, Keyed: true}, name), name)
		assert.False(t, compares(fingerprint.Rules{ByCaller: true, Ignored: []string{http.CanonicalHeaderKey(name)}}, name), name)
	}
}

func TestHeadersThatChangeBetweenClicksAreNoSelectors(t *testing.T) {
	for _, name := range []string{
		"X-Account-Token", "X-Tenant-Signature", "X-Store-Request-Id", "X-Merchant-Nonce", "X-Shop-Timestamp", "X-Org-Session-Id",
		"X-Action-Id", "X-Operation-Id", "X-Transaction", "X-Restore-Id", "X-Idempotency-Key", "Sec-Fetch-Site", "Fly-Region", "Id",
		"X-GeoIP-Org", "X-Geo-ASN-Org", "CF-AS-Organization", "X-Visitor-ASN-Org", "X-ASN-Organization",
	} {
		assert.False(t, compares(fingerprint.Rules{ByCaller: true}, name), name)
	}
}

func TestRetryMayRepeatASelector(t *testing.T) {
	sumOf := func(lines ...string) string {
		r := request("X-Tenant-Id", "")
		r.Header["X-Tenant-Id"] = lines
		return fingerprint.Rules{ByCaller: true}.Sum(r, nil)
	}

	assert.Equal(t, sumOf("north"), sumOf("north", "north"))
	assert.Equal(t, sumOf("north"), sumOf("north, north"))
	assert.NotEqual(t, sumOf("north", "south"), sumOf("south", "north"))
}
