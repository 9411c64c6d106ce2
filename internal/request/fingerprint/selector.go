package fingerprint

import "strings"

// isSelector reports whether the name of a header shows that the header selects a tenant, an account or
// the operation. A tenant's noun must end the name, or stand before one of the idSuffixes. Any other
// ending, as in X-Account-Token or X-Store-Request-Id, can mean a value that changes between two clicks.
func isSelector(name string) bool {
	if operationHeaders.has(name) {
		return true
	}

	name = strings.ToLower(name)
	for _, suffix := range idSuffixes {
		if rest, ok := strings.CutSuffix(name, suffix); ok {
			name = strings.TrimRight(rest, "-_")
			break
		}
	}
	return tenantNouns.has(name[strings.LastIndexAny(name, "-_")+1:]) && !networkOwners.has(name)
}

// A new entry in these lists changes fingerprints, so a duplicate can run twice during that upgrade.
var (
	operationHeaders = newNameSet("*-Method-Override", "X-Http-Method", "X-Amz-Target", "Soapaction", "*-Action", "*On-Behalf-Of")

	tenantNouns = newNameSet(
		"tenant", "org", "organization", "organisation", "workspace", "project", "team", "namespace", "realm", "environment",
		"account", "company", "business", "branch", "brand", "customer", "merchant", "vendor", "store", "shop", "marketplace",
	)
	idSuffixes = []string{"uuid", "id", "code", "slug", "name"}

	// A proxy can name the organization of the client's network, which changes when a phone leaves its Wi-Fi.
	networkOwners = newNameSet("x-geo-*", "x-geoip-*", "*-as-organization", "*-asn-org", "*-asn-organization")
)
