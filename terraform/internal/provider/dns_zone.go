package provider

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/hashicorp/terraform-plugin-framework-validators/setvalidator"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"

	"hearth.internal/sdk/api"
)

var dnsZones = &kind[dnsZone, *dnsZone]{
	name: "dns_zone", description: "A primary DNS zone.", lookup: []string{"project", "name"}, writeOnly: []string{"dnssec_algorithm"},
	attributes: attributes{
		"id":             computed("What selects the zone: its name, `NAME@PROJECT` for a private zone, or `NAME@PROJECT:VIEW`.", stableUnlessPrivacyChanges),
		"labels":         labelsAttribute,
		"project":        projectAttribute,
		"name":           text(required, "Domain name.", equivalent(plainDomain), replaces),
		"visibility":     visibilityAttribute(),
		"nameservers":    nameserversAttribute(),
		"allow_transfer": textSet(optional, "Networks that may transfer the zone without a key."),
		"transfer_keys":  textSet(optional, "TSIG keys that may transfer the zone."),
		"notify":         textSet(optional, "Secondaries that get a NOTIFY after each change."),
		"notify_key":     text(optional, "The TSIG key that signs NOTIFY messages."),
		"dnssec":         flag(false, "Sign the zone."),
		"ds_records":     textList(readOnly, "Data of the DS records for the parent zone.", stableUnless("dnssec"), followsAlgorithm),

		"dnssec_algorithm":   oneOf(text(optional, "With `dnssec`, the algorithm to roll over to."), slices.Sorted(maps.Values(dnssecAlgorithms))...),
		"notify_nameservers": boolean(chosen, "Also send NOTIFY to the servers in its NS records."),
		"update_keys":        textSet(chosen, "The `listed_only` TSIG keys that may update the zone."),
		"allow_update":       textSet(chosen, "Networks that dynamic updates must come from. Empty allows any."),
		"producer":           oneOf(text(chosen, "Make a new zone a catalog of these zones."), "project", "assigned"),
		"member_of":          text(chosen, "The catalog zone that it is assigned to. Empty removes the assignment.", equivalent(plainDomain)),

		"allow_query":   textList(chosen, "Networks that may query the zone. The first match decides, and a leading `!` denies. Empty allows any."),
		"view":          requiring(text(optional, "Makes it the version of the zone for the clients in `match_clients`.", replaces), "match_clients"),
		"match_clients": textList(optional, "Networks of the view's clients, in the form of `allow_query`."),
		"view_priority": number(chosen, "The view with the lowest number is tried first. Default: 100."),
	},
}

func visibilityAttribute() schema.Attribute {
	attribute := oneOf(text(optional, "Who gets answers. Default: `public`."), "private", "public", "shared")
	attribute.Computed, attribute.Default = true, stringdefault.StaticString("public")
	return attribute
}

func nameserversAttribute() schema.Attribute {
	attribute := textSet(chosen, "Host names of its NS records. Default: the cluster's name server.")
	attribute.Validators = append(attribute.Validators, setvalidator.SizeAtLeast(1))
	return attribute
}

func stableUnlessPrivacyChanges(c *change) {
	if c.plan["visibility"].IsKnown() && (textIn(c.plan, "visibility") == "private") == (textIn(c.state, "visibility") == "private") {
		stable(c)
	}
}

type dnsZone struct {
	inProject
	labelled
	Visibility    string   `tfsdk:"visibility"`
	Nameservers   []string `tfsdk:"nameservers"`
	AllowTransfer []string `tfsdk:"allow_transfer"`
	TransferKeys  []string `tfsdk:"transfer_keys"`
	Notify        []string `tfsdk:"notify"`
	NotifyKey     *string  `tfsdk:"notify_key"`
	DNSSEC        bool     `tfsdk:"dnssec"`
	DSRecords     []string `tfsdk:"ds_records"`

	Algorithm         *string  `tfsdk:"dnssec_algorithm"`
	NotifyNameservers *bool    `tfsdk:"notify_nameservers"`
	UpdateKeys        []string `tfsdk:"update_keys"`
	AllowUpdate       []string `tfsdk:"allow_update"`
	Producer          *string  `tfsdk:"producer"`
	MemberOf          *string  `tfsdk:"member_of"`

	AllowQuery   []string `tfsdk:"allow_query"`
	View         *string  `tfsdk:"view"`
	MatchClients []string `tfsdk:"match_clients"`
	ViewPriority *int64   `tfsdk:"view_priority"`
}

// plainDomain is a domain name or a zone's ID in lower case, without the name's trailing dot.
func plainDomain(name string) string {
	return strings.TrimSuffix(strings.Replace(strings.ToLower(name), ".@", "@", 1), ".")
}

// exactZone does not fall back from a public zone that is gone to a private one of the same name, as the API does.
func (s *session) exactZone(ctx context.Context, id string) (*api.Zone, error) {
	found, err := s.GetZone(ctx, id)
	if err == nil && plainDomain(zoneID(found)) != plainDomain(id) {
		return nil, api.NotFound("there is no zone %q; a zone of that name has the ID %q", id, zoneID(found))
	}
	return found, err
}

func zoneID(zone *api.Zone) string { return plainDomain(cmp.Or(value(zone.ID), zone.Name)) }

func (z *dnsZone) locate(id string) error {
	z.ID = &id
	return nil
}

func (z *dnsZone) predictID(s *session) string {
	if z.View != nil {
		return plainDomain(z.Name) + "@" + s.project(&z.Project) + ":" + *z.View
	}
	if z.Visibility == "private" {
		return plainDomain(z.Name) + "@" + s.project(&z.Project)
	}
	return plainDomain(z.Name)
}

func (z *dnsZone) options(old *dnsZone) api.ZoneUpdate {
	return api.ZoneUpdate{
		AllowTransfer: orEmpty(z.AllowTransfer), TransferKeys: orEmpty(z.TransferKeys), Notify: orEmpty(z.Notify),
		NotifyKey: ptr(value(z.NotifyKey)), Visibility: changed(&z.Visibility, &old.Visibility),
		UpdateKeys: changedList(z.UpdateKeys, old.UpdateKeys), AllowUpdate: changedList(z.AllowUpdate, old.AllowUpdate),
		Producer: changed(z.Producer, old.Producer), MemberOf: changedFromZero(z.MemberOf, old.MemberOf),
		NotifyNameservers: changedFromZero(z.NotifyNameservers, old.NotifyNameservers), Labels: z.labelPatch(old.labelled),
		AllowQuery: changedList(z.AllowQuery, old.AllowQuery), MatchClients: changedList(z.MatchClients, old.MatchClients),
		View: changed(z.View, old.View), ViewPriority: changed(z.ViewPriority, old.ViewPriority),
	}
}

func (z *dnsZone) create(ctx context.Context, s *session) error {
	// The server would convert these, and the name in the state would differ from the configured one.
	if _, err := netip.ParsePrefix(z.Name); err == nil || utf8.RuneCountInString(z.Name) != len(z.Name) {
		return fmt.Errorf("write %q as DNS spells it, such as 2.0.192.in-addr.arpa or xn--bcher-kva.example", z.Name)
	}
	options := z.options(&dnsZone{})
	options.Labels = nil
	created, err := s.CreateZone(ctx, api.NewZone{
		Name: z.Name, Project: ptr(s.project(&z.Project)), Nameservers: z.Nameservers, Options: &options, Labels: z.Labels,
	})
	if err != nil {
		return err
	}
	z.ID = ptr(zoneID(created))
	return z.sign(ctx, s, &dnsZone{})
}

func (z *dnsZone) find(ctx context.Context, s *session) (*api.Zone, error) {
	if z.ID != nil {
		return s.exactZone(ctx, *z.ID)
	}
	if z.View != nil {
		return s.exactZone(ctx, z.predictID(s))
	}
	private := plainDomain(z.Name) + "@" + s.project(&z.Project)
	if z.Visibility == "private" {
		return s.exactZone(ctx, private)
	}
	found, err := s.exactZone(ctx, z.Name)
	// A data source has no visibility, and finds either.
	if z.Visibility == "" && api.IsNotFound(err) {
		return s.exactZone(ctx, private)
	}
	return found, err
}

func (z *dnsZone) read(ctx context.Context, s *session) error {
	found, err := z.find(ctx, s)
	if err != nil {
		return err
	}
	primary, id := found.Primary, zoneID(found)
	if primary == nil {
		return fmt.Errorf("%s is a built-in or secondary zone; give its name to hearth_dns_record directly", id)
	}
	if z.ID != nil && z.Project != nil && differs(z.Project, found.Project) {
		return api.NotFound("the zone %q now belongs to another project", id)
	}
	z.ID, z.Name, z.Project, z.Visibility = &id, plainDomain(found.Name), found.Project, primary.Visibility
	z.readLabels(found.Labels)
	z.AllowTransfer, z.TransferKeys = nonEmpty(primary.AllowTransfer), nonEmpty(primary.TransferKeys)
	z.Notify, z.NotifyKey = nonEmpty(primary.Notify), primary.NotifyKey
	z.UpdateKeys, z.AllowUpdate, z.NotifyNameservers = orEmpty(primary.UpdateKeys), orEmpty(primary.AllowUpdate), ptr(value(primary.NotifyNameservers))
	z.Producer, z.MemberOf = primary.Producer, ptr(plainDomain(value(primary.MemberOf)))
	z.AllowQuery, z.MatchClients = orEmpty(primary.AllowQuery), nonEmpty(primary.MatchClients)
	z.View, z.ViewPriority = primary.View, primary.ViewPriority
	servers, err := s.GetRecordSet(ctx, id, found.Name, "NS")
	if err != nil && !api.IsNotFound(err) {
		return err
	}
	z.Nameservers = convert(value(servers).Records, func(record api.Record) string { return plainDomain(record.Data) })
	z.DNSSEC, z.DSRecords = false, []string{}
	if !value(found.Signed) {
		return nil
	}
	signing, err := s.GetSigning(ctx, id)
	if err != nil {
		return fmt.Errorf("cannot read the DNSSEC status: %v", err)
	}
	z.DNSSEC = !signing.Leaving
	for _, key := range signing.Keys {
		if z.Algorithm != nil {
			z.Algorithm = ptr(cmp.Or(value(signing.AlgorithmRollover).Algorithm, algorithmOf(key)))
		}
		if key.DS != nil && z.DNSSEC {
			z.DSRecords = append(z.DSRecords, *key.DS)
		}
	}
	return nil
}

func (z *dnsZone) update(ctx context.Context, s *session, old *dnsZone) error {
	options := z.options(old)
	z.ID = old.ID
	if differs(options, old.options(old)) {
		updated, err := s.UpdateZone(ctx, *z.ID, options)
		if err != nil {
			return err
		}
		z.ID = ptr(zoneID(updated))
	}
	if z.Nameservers != nil && differs(z.Nameservers, old.Nameservers) {
		hosts := convert(z.Nameservers, func(host string) string { return plainDomain(host) + "." })
		change := api.RecordChange{Action: "set", Name: z.Name, Type: "NS", Data: hosts}
		if _, err := s.ChangeRecords(ctx, *z.ID, api.RecordChanges{Changes: []api.RecordChange{change}}); err != nil {
			return err
		}
	}
	return z.sign(ctx, s, old)
}

func (z *dnsZone) delete(ctx context.Context, s *session) error { return s.DeleteZone(ctx, *z.ID) }
