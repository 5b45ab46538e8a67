package size

import "testing"

func TestSizes(t *testing.T) {
	for text, expected := range map[string]string{
		"2GB": "2GiB", "2048 mi": "2GiB", "1.5G": "1536MiB", "0.1GiB": "103MiB", "4097": "4097", "010k": "10KiB", "0": "0",
	} {
		if bytes, err := Parse(text); err != nil || Format(bytes) != expected {
			t.Errorf("%s: got %s (%v), want %s", text, Format(bytes), err, expected)
		}
	}
	for _, text := range []string{"", "1.5", "1,5G", "-1G", "2 PiB", "9999999999TiB"} {
		if bytes, err := Parse(text); err == nil {
			t.Errorf("%q was read as %d", text, bytes)
		}
	}
}
