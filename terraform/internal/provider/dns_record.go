package provider

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth/terraform/internal/api"
)

var dnsRecords = &kind[dnsRecord, *dnsRecord]{
	name: "dns_record", description: "All DNS records of one name and type.",
	attributes: attributes{
		"zone":   text(required, "ID of the zone.", equivalent(plainDomain), replaces),
		"name":   text(required, "Relative to the zone, or fully qualified. `@` is the apex.", sameOwner, replaces),
		"type":   text(required, "Type, such as `A` or `TXT`.", equivalent(strings.ToUpper), replaces),
		"ttl":    number(chosen, "Time to live in seconds. Default: 300."),
		"values": valuesAttribute(),
		"vm": checked(text(optional, "Name of a VM whose addresses the A and AAAA records follow."),
			stringvalidator.ExactlyOneOf(path.MatchRoot("values"))),
		"fqdn": computed("The fully qualified name, without a trailing dot.", stable),
	},
}

func valuesAttribute() schema.Attribute {
	attribute := textSet(optional, "Data of each record, as in a zone file. TXT data without quotes is one text.")
	attribute.Validators = append(attribute.Validators, setvalidator.SizeAtLeast(1))
	return attribute
}

func sameOwner(c *change) {
	equivalent(func(name string) string { return qualify(name, textIn(c.state, "zone")) })(c)
}

type dnsRecord struct {
	common
	Zone   string   `tfsdk:"zone"`
	Name   string   `tfsdk:"name"`
	Type   string   `tfsdk:"type"`
	TTL    *int64   `tfsdk:"ttl"`
	Values []string `tfsdk:"values"`
	VM     *string  `tfsdk:"vm"`
	FQDN   *string  `tfsdk:"fqdn"`
}

// qualify follows the CLI: a name is relative unless it ends with a dot or with the zone's name.
func qualify(name, zoneID string) string {
	zone, _, _ := strings.Cut(plainDomain(zoneID), "@")
	plain := plainDomain(name)
	switch {
	case name == "@" || name == "":
		return zone
	case strings.HasSuffix(name, ".") || plain == zone || strings.HasSuffix(plain, "."+zone):
		return plain
	}
	return plain + "." + zone
}

// quoteText turns a text into TXT data: strings of at most 255 bytes.
func quoteText(text string) string {
	if strings.HasPrefix(text, `"`) {
		return text
	}
	var quoted []string
	for part := range slices.Chunk([]byte(text), 255) {
		escaped := ""
		for _, b := range part {
			switch {
			case b == '"' || b == '\\':
				escaped += `\` + string(b)
			case b < ' ' || b > '~':
				escaped += fmt.Sprintf(`\%03d`, b)
			default:
				escaped += string(b)
			}
		}
		quoted = append(quoted, escaped)
	}
	return `"` + strings.Join(quoted, `" "`) + `"`
}

// unquoteText undoes quoteText for a simple text.
func unquoteText(data string) string {
	if text := strings.Trim(data, `"`); quoteText(text) == data {
		return text
	}
	return data
}

func (r *dnsRecord) locate(id string) error {
	parts := strings.Split(id, "/")
	if len(parts) != 3 {
		return errors.New("expected ZONE/NAME/TYPE, such as example.com/www/A")
	}
	r.Zone, r.Name, r.Type = parts[0], parts[1], parts[2]
	return nil
}

func (r *dnsRecord) change(ctx context.Context, s *session, change api.RecordChange) error {
	if _, err := s.exactZone(ctx, r.Zone); err != nil {
		return err
	}
	change.Name, change.Type = qualify(r.Name, r.Zone)+".", strings.ToUpper(r.Type)
	_, err := s.ChangeRecords(ctx, r.Zone, api.RecordChanges{Changes: []api.RecordChange{change}})
	return err
}

func (r *dnsRecord) identify() {
	r.FQDN = ptr(qualify(r.Name, r.Zone))
	r.ID = ptr(plainDomain(r.Zone) + "/" + *r.FQDN + "/" + strings.ToUpper(r.Type))
}

func (r *dnsRecord) create(ctx context.Context, s *session) error {
	data := r.Values
	if strings.EqualFold(r.Type, "TXT") {
		data = convert(data, quoteText)
	}
	err := r.change(ctx, s, api.RecordChange{Action: "set", TTLS: r.TTL, Data: data, VM: r.VM})
	if err == nil {
		r.identify()
	}
	return err
}

func (r *dnsRecord) read(ctx context.Context, s *session) error {
	if _, err := s.exactZone(ctx, r.Zone); err != nil {
		return err
	}
	found, err := s.GetRecordSet(ctx, r.Zone, qualify(r.Name, r.Zone)+".", strings.ToUpper(r.Type))
	if err != nil {
		return err
	}
	r.identify()
	r.Values = nil
	for _, record := range found.Records {
		if r.TTL, r.VM = &record.TTLS, record.VM; r.VM == nil {
			r.Values = append(r.Values, record.Data)
		}
	}
	if strings.EqualFold(r.Type, "TXT") {
		r.Values = convert(r.Values, unquoteText)
	}
	slices.Sort(r.Values)
	return nil
}

func (r *dnsRecord) update(ctx context.Context, s *session, _ *dnsRecord) error {
	return r.create(ctx, s)
}

func (r *dnsRecord) delete(ctx context.Context, s *session) error {
	return r.change(ctx, s, api.RecordChange{Action: "delete"})
}
