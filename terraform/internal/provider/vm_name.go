package provider

// A VM with a `name_prefix` gets a name of its own each time, so that `create_before_destroy` can have two at once.

import (
	"crypto/rand"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
)

const nameSuffixLength = 6

// followsNamePrefix renames a VM whose name does not start with its prefix.
func followsNamePrefix(c *change) {
	prefix := c.config["name_prefix"]
	hasPrefix := prefix.IsKnown() && strings.HasPrefix(textIn(c.state, "name"), textIn(c.config, "name_prefix"))
	if c.configured.IsNull() && !hasPrefix {
		c.new = types.StringUnknown()
	}
}

// withGeneratedName gives a name to a planned VM that has only a prefix.
func withGeneratedName(raw tftypes.Value) tftypes.Value {
	all := fields(raw)
	if textIn(all, "name") != "" || all["name_prefix"].IsNull() {
		return raw
	}
	suffix := strings.ToLower(rand.Text()[:nameSuffixLength])
	return withText(raw, "name", textIn(all, "name_prefix")+suffix)
}
