package pricelist

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"github.com/reqlock/reqlock/middleware/quota"
)

var (
	amount    = regexp.MustCompile(`^(\d{0,9})(?:[.,](\d{1,6})0*)?$`)
	thousands = regexp.MustCompile(`^([1-9]\d{0,2})([.,])(\d{3})$`)
)

// ParseAmount reads an amount of money, such as "5", "$2.50" or "0,15 €". It ignores the currency sign.
func ParseAmount(text string) (quota.Micros, error) {
	number := trimCurrency(text)
	parts := amount.FindStringSubmatch(number)
	if number == "" || parts == nil {
		return 0, fmt.Errorf("%.40q is not an amount such as 2.50, below a billion and with at most six decimals", text)
	}
	if err := checkThousands(text, ","); err != nil {
		return 0, err
	}

	micros, err := strconv.ParseInt(parts[1]+(parts[2] + "000000")[:6], 10, 64)
	return quota.Micros(micros), err
}

// checkThousands returns an error if mark could be a thousands separator in text.
// The error suggests two spellings that are valid in every file.
func checkThousands(text, mark string) error {
	parts := thousands.FindStringSubmatch(trimCurrency(text))
	if parts == nil || parts[2] != mark {
		return nil
	}
	return fmt.Errorf("%q is ambiguous: write %s%s or %[2]s.%[3]s0", text, parts[1], parts[3])
}

func trimCurrency(text string) string {
	return strings.TrimFunc(text, func(r rune) bool { return unicode.IsSpace(r) || strings.ContainsRune("$€£¥₹", r) })
}
