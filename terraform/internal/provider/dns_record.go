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

	"hearth.internal/sdk/api"
)

var dnsRecords = &kind[dnsRecord, *dnsRecord]{
	name: "dns_record", description: "All DNS records of one name and type.",
	attributes: attributes{
		"zone":   text(required, "ID of the zone.", equivalent(plainDomain), replaces),
		"name":   text(required, "Relative to the zone, or fully qualified. `@` is the apex.", sameOwner, replaces),
		"type":   text(required, "Type, such as `A` or `TXT`.", equivalent(strings.ToUpper), replaces),
		"ttl":    number(chosen, "Time to live in seconds. Default: 300."),
		"values": valuesAttribute(),
		"vm": checked(text(optional, "Name or ID of a VM whose addresses the A and AAAA records follow."),
			stringvalidator.ExactlyOneOf(path.MatchRoot("values"), path.MatchRoot("floating_ip"))),
		"floating_ip": text(optional, "Name or ID of a floating IP whose address the record follows."),
		"project":     computed("The zone's project.", stable),
		"fqdn":        computed("The fully qualified name, without a trailing dot.", stable),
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

	FloatingIP *string `tfsdk:"floating_ip"`
	Project    *string `tfsdk:"project"`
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

// qualifyTarget follows the CLI too: a target without any dot is in the zone.
func qualifyTarget(recordType, data, zoneID string) string {
	words := strings.Fields(data)
	hasTarget := slices.Contains([]string{"CNAME", "DNAME", "ALIAS", "NS", "PTR", "MX", "SRV"}, strings.ToUpper(recordType))
	if !hasTarget || len(words) == 0 || words[0] == `\#` {
		return data
	}
	if target := &words[len(words)-1]; !strings.Contains(*target, ".") && strings.Trim(*target, "0123456789") != "" {
		*target = qualify(*target, zoneID) + "."
		return strings.Join(words, " ")
	}
	return data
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
	zone, err := s.exactZone(ctx, r.Zone)
	if err != nil {
		return err
	}
	// The project of a new record is only known here.
	for kind, followed := range map[string]*string{"vm": change.VM, "floating_ip": change.FloatingIP} {
		if followed != nil && zone.Project != nil {
			if *followed, err = s.nameOf(ctx, kind, *zone.Project, *followed); err != nil {
				return err
			}
		}
	}
	change.Name, change.Type = qualify(r.Name, r.Zone)+".", strings.ToUpper(r.Type)
	_, err = s.ChangeRecords(ctx, r.Zone, api.RecordChanges{Changes: []api.RecordChange{change}})
	return err
}

func (r *dnsRecord) identify() {
	r.FQDN = ptr(qualify(r.Name, r.Zone))
	r.ID = ptr(plainDomain(r.Zone) + "/" + *r.FQDN + "/" + strings.ToUpper(r.Type))
}

func (r *dnsRecord) create(ctx context.Context, s *session) error {
	data := convert(r.Values, func(data string) string { return qualifyTarget(r.Type, data, r.Zone) })
	if strings.EqualFold(r.Type, "TXT") {
		data = convert(data, quoteText)
	}
	err := r.change(ctx, s, api.RecordChange{Action: "set", TTLS: r.TTL, Data: data, VM: r.VM, FloatingIP: r.FloatingIP})
	if err == nil {
		r.identify()
	}
	return err
}

func (r *dnsRecord) read(ctx context.Context, s *session) error {
	zone, err := s.exactZone(ctx, r.Zone)
	if err != nil {
		return err
	}
	found, err := s.GetRecordSet(ctx, r.Zone, qualify(r.Name, r.Zone)+".", strings.ToUpper(r.Type))
	if err != nil {
		return withinVisibleParent(err)
	}
	r.identify()
	r.Project, r.Values = zone.Project, nil
	for _, record := range found.Records {
		if r.TTL, r.VM, r.FloatingIP = &record.TTLS, record.VM, record.FloatingIP; r.VM == nil && r.FloatingIP == nil {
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

func (r *dnsRecord) substitute(attribute string) bool {
	example, exists := map[string]string{"A": "192.0.2.1", "AAAA": "2001:db8::1", "CNAME": "example.com.", "TXT": "text"}[strings.ToUpper(r.Type)]
	if exists && attribute != "ttl" {
		r.Values, r.VM, r.FloatingIP = []string{example}, nil, nil
	}
	return exists || attribute == "ttl"
}
