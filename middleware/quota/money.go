package quota

import (
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"strings"
)

// Micros is an amount of money in millionths of a currency unit: 2_500_000 is 2.50.
type Micros int64

const million = 1_000_000

// String returns the exact amount in currency units, such as "2.50" or "0.000125".
func (m Micros) String() string {
	sign, n := "", uint64(m)
	if m < 0 {
		sign, n = "-", -n
	}
	fraction := fmt.Sprintf("%06d", n%million)
	return fmt.Sprintf("%s%d.%s%s", sign, n/million, fraction[:2], strings.TrimRight(fraction[2:], "0"))
}

// A Price is the cost of a million tokens of each kind. A cache price of zero means the price
// of Input. No price can be negative.
type Price struct{ Input, CacheRead, CacheWrite, Output Micros }

// Usage is the number of tokens of each kind in a model call. Input excludes the cached tokens,
// and Output includes reasoning.
type Usage struct{ Input, CacheRead, CacheWrite, Output int64 }

func (u Usage) total() int64 { return clamp(u.Input + u.CacheRead + u.CacheWrite + u.Output) }

func checkTokens(counts ...int64) error {
	for _, n := range counts {
		if n < 0 || n > maxN {
			return fmt.Errorf("quota: %d tokens: must be from 0 to %d", n, int64(maxN))
		}
	}
	return nil
}

// ErrUnknownModel reports that a [Cost] limit applies, and [WithPrices] has no price for the model.
var ErrUnknownModel = errors.New("quota: the model has no price")

var errNoPrices = errors.New("quota: a Cost limit needs the option WithPrices")

func (b *Budget) priceOf(model string) (Price, error) {
	if b.prices == nil {
		return Price{}, errNoPrices
	}
	p, ok := b.prices(model)
	switch {
	case !ok:
		return Price{}, fmt.Errorf("%w: %q", ErrUnknownModel, model)
	case min(p.Input, p.CacheRead, p.CacheWrite, p.Output) < 0:
		return Price{}, fmt.Errorf("quota: the model %q has a negative price: %+v", model, p)
	}
	return p, nil
}

func (b *Budget) hasPrice(model string) bool {
	_, err := b.priceOf(model)
	return err == nil
}

// A bill is the exact sum of model calls. Its amounts saturate at maxN.
type bill struct {
	tokens   int64
	micros   int64  // rounded down
	fraction uint64 // the rest, in millionths of a micro

	estimatedTokens, estimatedMicros int64 // the share of the calls that are estimates
}

// asEstimate returns b with all its calls marked as estimates.
func (b bill) asEstimate() bill {
	b.estimatedTokens = b.tokens
	b.estimatedMicros = b.cost()
	return b
}

// plus returns b with one more call. No argument can be negative.
func (b bill) plus(u Usage, p Price) bill {
	b.tokens = clamp(b.tokens + u.total())
	b.addCost(u.Input, p.Input)
	b.addCost(u.CacheRead, cmp.Or(p.CacheRead, p.Input))
	b.addCost(u.CacheWrite, cmp.Or(p.CacheWrite, p.Input))
	b.addCost(u.Output, p.Output)
	return b
}

// add returns the sum of two bills.
func (b bill) add(other bill) bill {
	fraction := b.fraction + other.fraction
	return bill{
		tokens:          clamp(b.tokens + other.tokens),
		micros:          clamp(b.micros + other.micros + int64(fraction/million)),
		fraction:        fraction % million,
		estimatedTokens: clamp(b.estimatedTokens + other.estimatedTokens),
		estimatedMicros: clamp(b.estimatedMicros + other.estimatedMicros),
	}
}

func (b *bill) addCost(tokens int64, perMillion Micros) {
	high, low := bits.Mul64(uint64(tokens), uint64(perMillion))
	if high >= million { // the quotient needs more than 64 bits
		b.micros = maxN
		return
	}

	whole, rest := bits.Div64(high, low, million)
	rest += b.fraction
	b.micros = clamp(b.micros + int64(min(whole, maxN)+rest/million))
	b.fraction = rest % million
}

// cost returns the money in micros, rounded up.
func (b bill) cost() int64 { return clamp(b.micros + int64(min(b.fraction, 1))) }

// under returns the amount that counts under a token or cost limit.
func (b bill) under(l Limit) int64 {
	if l.money {
		return b.cost()
	}
	return b.tokens
}
