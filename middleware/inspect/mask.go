package inspect

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

const maxShownRunes = 512

// A mask converts keys, and values that contain keys, to the form that clients see. The
// zero value hides nothing.
type mask struct {
	pseudonymKey []byte
	aead         cipher.AEAD
}

func newMask(secret []byte) (mask, error) {
	block, err := aes.NewCipher(mac(secret, "reqlock inspector encryption"))
	if err != nil {
		return mask{}, err
	}
	aead, err := cipher.NewGCMWithRandomNonce(block)
	return mask{pseudonymKey: mac(secret, "reqlock inspector pseudonyms"), aead: aead}, err
}

func mac(key []byte, text string) []byte {
	h := hmac.New(sha256.New, key)
	h.Write([]byte(text))
	return h.Sum(nil)
}

func (m mask) hides() bool { return m.aead != nil }

// show returns the text for a key. It quotes a key with invisible characters, which could
// otherwise look like another key.
func (m mask) show(key string) string {
	if m.hides() {
		return fmt.Sprintf("hidden-%x", mac(m.pseudonymKey, key)[:8])
	}
	if !utf8.ValidString(key) || strings.ContainsFunc(key, func(r rune) bool { return !strconv.IsPrint(r) }) {
		key = strconv.Quote(key)
	}
	if utf8.RuneCountInString(key) > maxShownRunes {
		return fmt.Sprintf("%.*s…", maxShownRunes, key)
	}
	return key
}

// encode returns URL-safe text for a lease ID or a cursor. An empty value stays empty.
func (m mask) encode(value string) string {
	data := []byte(value)
	if m.hides() && value != "" {
		data = m.aead.Seal(nil, nil, data, nil)
	}
	return base64.RawURLEncoding.EncodeToString(data)
}

// decode reverses encode.
func (m mask) decode(text string) (value string, ok bool) {
	data, err := base64.RawURLEncoding.DecodeString(text)
	if err == nil && m.hides() && text != "" {
		data, err = m.aead.Open(nil, nil, data, nil)
	}
	return string(data), err == nil
}
