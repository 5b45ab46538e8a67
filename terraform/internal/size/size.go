// Package size reads and writes sizes as the CLI does: every unit is a power of 1024.
package size

import (
	"fmt"
	"math/big"
	"regexp"
	"strings"
)

var syntax = regexp.MustCompile(`^(?:(\d+) *b?|(\d+(?:\.\d{1,9})?) *([kmgt])i?b?)$`)

// Parse reads `256MiB`, `1.5G` or a number of bytes. A fraction of a GiB or TiB is rounded up to a whole MiB.
func Parse(text string) (int64, error) {
	parts := syntax.FindStringSubmatch(strings.ToLower(strings.TrimSpace(text)))
	if parts == nil {
		return 0, fmt.Errorf("%q is not a size; write for example \"256MiB\" or \"2GiB\"", text)
	}
	var shift uint
	if parts[3] != "" {
		shift = 10 * uint(1+strings.Index("kmgt", parts[3]))
	}
	whole, fraction, _ := strings.Cut(parts[1]+parts[2], ".")
	bytes, _ := new(big.Int).SetString(whole+fraction, 10)
	var stepShift uint
	if shift > 20 {
		stepShift = 20
	}
	divisor := new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(len(fraction))), nil)
	bytes.Lsh(bytes, shift-stepShift).Add(bytes, divisor).Sub(bytes, big.NewInt(1)).Div(bytes, divisor).Lsh(bytes, stepShift)
	if !bytes.IsInt64() {
		return 0, fmt.Errorf("the size %q is too large", text)
	}
	return bytes.Int64(), nil
}

// Format uses the largest unit that is exact.
func Format(bytes int64) string {
	unit := ""
	for _, next := range []string{"KiB", "MiB", "GiB", "TiB"} {
		if bytes == 0 || bytes%1024 != 0 {
			break
		}
		bytes, unit = bytes/1024, next
	}
	return fmt.Sprint(bytes, unit)
}
