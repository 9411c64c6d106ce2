package inbox

import (
	"strings"
	"sync"

	"github.com/reqlock/reqlock/middleware/redislock/internal/wire"
)

// A Hub holds what the inboxes of one Locker share.
type Hub struct {
	Prefix    string // a channel's name is Prefix + address
	Timeouts  wire.Timeouts
	OnMessage func(token, text string) // optional handler for messages outside the lock protocol

	addresses sync.Map // set of the addresses of this Locker's inboxes
}

// Owns reports whether address belongs to one of this Locker's inboxes.
func (h *Hub) Owns(address string) bool {
	_, ok := h.addresses.Load(address)
	return ok
}

// TokenSuffix returns the text that makes a random token addressable. The whole token
// is "random.address.work", with "!" before work if the caller interrupts. The lock
// scripts parse this format.
func (in *Inbox) TokenSuffix(work string, interrupts bool) string {
	if interrupts {
		return "." + in.address + ".!" + work
	}
	return "." + in.address + "." + work
}

// ParseToken splits an addressable token. ok is false for a plain token.
func ParseToken(token string) (address, work string, ok bool) {
	_, rest, _ := strings.Cut(token, ".")
	address, work, ok = strings.Cut(rest, ".")
	return address, strings.TrimPrefix(work, "!"), ok
}
