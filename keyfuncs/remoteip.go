package keyfuncs

import (
	"fmt"
	"iter"
	"net/http"
	"net/netip"
	"slices"
	"strings"
)

// RemoteIP returns a Func that reads the client's address. The key is an IPv4 address
// ("203.0.113.7") or the /64 network of an IPv6 address ("2001:db8:1:2::/64"), because an IPv6
// client can use any address in its /64.
//
// Use RemoteIP only for requests without a user, such as a sign-up. All users behind one NAT
// share an address and would wait for each other, and one user can have several addresses.
//
// Never use the address as a preset's User or as a caller, because guests who share it can get each
// other's responses. Give each new guest a random ID in a [Cookie] when you serve the page. Each
// private window gets a new cookie, so a quota for guests also needs a scope for the address.
//
// The trusted prefixes are the addresses of your own proxies:
//
//   - Without prefixes, the Func uses only r.RemoteAddr. Behind a proxy, all clients then have
//     the proxy's address.
//   - If r.RemoteAddr is trusted, the Func reads X-Forwarded-For from right to left. The first
//     untrusted address is the client. The Func ignores the entries to the left of that
//     address, because the client can forge them. If all entries are trusted, the leftmost is
//     the client.
//   - Each trusted proxy must append the address of its peer to X-Forwarded-For.
//
// Several X-Forwarded-For lines are joined in order. The Func drops ports and zones, and treats
// IPv4-mapped IPv6 addresses as IPv4. If it reaches an entry that is not an address, it returns
// ErrMalformed. A connection without an IP address, such as a Unix socket, is ErrMissing. The
// Func does not read Forwarded or X-Real-IP.
//
// RemoteIP panics if a prefix is invalid. It also panics if a prefix has length 0, because
// every client could then choose its address.
func RemoteIP(trusted ...netip.Prefix) Func {
	proxies := make(prefixes, len(trusted))
	for i, p := range trusted {
		proxies[i] = mustTrust(p)
	}

	return func(r *http.Request) (string, error) {
		client, ok := parseIP(r.RemoteAddr)
		if !ok {
			return "", missing("remote address", "")
		}

		if proxies.contain(client) {
			for entry := range fromRight(r.Header["X-Forwarded-For"]) {
				client, ok = parseIP(entry)
				if !ok {
					return "", malformed("header", "X-Forwarded-For", "holds what is not an address")
				}
				if !proxies.contain(client) {
					break
				}
			}
		}

		if client.Is4() {
			return client.String(), nil
		}
		return netip.PrefixFrom(client, 64).Masked().String(), nil
	}
}

// parseIP parses an address with an optional port, and normalizes it. Otherwise different
// spellings of one address could give different keys, or miss a trusted prefix.
func parseIP(s string) (netip.Addr, bool) {
	bare := s
	if strings.HasPrefix(s, "[") && strings.HasSuffix(s, "]") {
		bare = s[1 : len(s)-1]
	}

	addr, err := netip.ParseAddr(bare)
	if err != nil {
		withPort, err := netip.ParseAddrPort(s)
		if err != nil {
			return netip.Addr{}, false
		}
		addr = withPort.Addr()
	}
	return addr.Unmap().WithZone(""), true
}

// fromRight yields the trimmed, non-empty entries of comma-separated lines in reverse order.
func fromRight(lines []string) iter.Seq[string] {
	return func(yield func(string) bool) {
		for _, line := range slices.Backward(lines) {
			for line != "" {
				i := strings.LastIndexByte(line, ',')
				entry := strings.Trim(line[i+1:], " \t")
				line = line[:max(i, 0)]
				if entry != "" && !yield(entry) {
					return
				}
			}
		}
	}
}

type prefixes []netip.Prefix

func (ps prefixes) contain(addr netip.Addr) bool {
	return slices.ContainsFunc(ps, func(p netip.Prefix) bool { return p.Contains(addr) })
}

// mustTrust normalizes p to match the results of parseIP. It panics if p is invalid or contains
// every address.
func mustTrust(p netip.Prefix) netip.Prefix {
	if !p.IsValid() {
		panic("keyfuncs: RemoteIP: a trusted prefix is invalid")
	}

	const mappedBits = 96 // length of the prefix of all IPv4-mapped addresses
	if p.Addr().Is4In6() && p.Bits() >= mappedBits {
		p = netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-mappedBits)
	}
	if p.Bits() == 0 {
		panic(fmt.Sprintf("keyfuncs: RemoteIP: trusting %v would let every client choose its address", p))
	}
	return p
}
