package provider

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// A reference is an attribute that names other resources. It also takes their IDs.
type reference struct {
	kind string
	bond bond
	// The model looks an ID up itself.
	keepsID bool
}

// A bond says what becomes of a resource when the one that it names is replaced.
type bond int

const (
	// It stays as it is.
	loose bond = iota
	// It cannot outlive the other.
	dependent
	// It stays, and its `vm_id` changes.
	reattached
)

var (
	toOwningVm      = reference{"vm", dependent, true}
	toNetwork       = reference{kind: "network", bond: dependent}
	toSecurityGroup = reference{kind: "security_group"}
	toProject       = reference{kind: "project"}
)

// By kind and attribute, which may be a nested one. Every `project` is a reference too.
var references = map[string]map[string]reference{
	"vm": {
		"image": {"image", loose, true}, "cdroms": {kind: "image"}, "clone": {kind: "vm"}, "devices": {kind: "device_mapping"},
		"boot_volume": {kind: "volume", bond: dependent}, "placement_groups": {kind: "placement_group", bond: dependent},
		"network": toNetwork, "security_groups": toSecurityGroup,
	},
	"vm_nic":              {"vm": toOwningVm, "network": toNetwork, "security_groups": toSecurityGroup},
	"vm_replication":      {"vm": toOwningVm},
	"volume":              {"image": {kind: "image"}, "source": {kind: "volume"}},
	"volume_attachment":   {"vm": toOwningVm, "volume": {"volume", dependent, true}},
	"backup_schedule":     {"vms": {kind: "vm"}, "exclude_volumes": {kind: "volume"}, "databases": {kind: "database"}},
	"security_group":      {"peer": toSecurityGroup},
	"security_group_rule": {"security_group": {kind: "security_group", bond: dependent}, "peer": toSecurityGroup},
	"floating_ip":         {"vm": {"vm", reattached, true}, "pool": {kind: "ip_pool"}},
	"port_forward":        {"vm": toOwningVm, "floating_ip": {"floating_ip", dependent, true}},
	"load_balancer":       {"pool": {kind: "ip_pool"}},
	"ip_pool":             {"projects": toProject},
	"bridged_network":     {"projects": toProject, "trusted_projects": toProject},
	"device_mapping":      {"projects": toProject},
	"dns_zone":            {"member_of": {"dns_zone", loose, true}},
	"dns_record":          {"zone": {"dns_zone", dependent, true}, "vm": {"vm", loose, true}, "floating_ip": {"floating_ip", loose, true}},
}

// mapReferences rewrites each known reference in a resource. The attribute is the top-level one that contains it.
func mapReferences(kind string, raw tftypes.Value, rewrite func(attribute string, to reference, text string) string) tftypes.Value {
	// This cannot fail, because strings stay strings.
	mapped, _ := tftypes.Transform(raw, func(at *tftypes.AttributePath, part tftypes.Value) (tftypes.Value, error) {
		var outer, inner, text string
		for _, step := range at.Steps() {
			if name, isName := step.(tftypes.AttributeName); isName {
				outer, inner = cmp.Or(outer, string(name)), string(name)
			}
		}
		to, isReference := references[kind][inner]
		if inner == "project" {
			to, isReference = toProject, true
		}
		if !isReference || !part.Type().Is(tftypes.String) || part.As(&text) != nil || text == "" {
			return part, nil
		}
		return tftypes.NewValue(tftypes.String, rewrite(outer, to, text)), nil
	})
	return mapped
}

// Which references to resolve.
func forChanges(_ string, to reference) bool { return !to.keepsID }
func forLookups(attribute string, _ reference) bool {
	return attribute == "project" || attribute == "security_group"
}

// resolve replaces IDs by names. It leaves an ID that it does not find for the server to refuse.
func (s *session) resolve(ctx context.Context, kind string, raw tftypes.Value, which func(string, reference) bool) tftypes.Value {
	project, err := s.nameOf(ctx, "project", "", cmp.Or(textIn(fields(raw), "project"), s.defaultProject))
	resolved := mapReferences(kind, raw, func(attribute string, to reference, text string) string {
		if attribute == "project" {
			return project
		}
		if err == nil && which(attribute, to) {
			text, err = s.nameOf(ctx, to.kind, project, text)
		}
		return text
	})
	if err != nil && !api.IsNotFound(err) {
		s.diagnostics.AddError("Cannot look up an ID in hearth_"+kind, err.Error())
	}
	return resolved
}

func (s *session) nameOf(ctx context.Context, kind, project, text string) (string, error) {
	var name string
	var err error
	switch {
	case kind == "database" && strings.Trim(text, "0123456789") == "":
		var all []api.DatabaseView
		all, err = s.AllDatabases(ctx)
		name = value(first(all, func(d api.DatabaseView) bool { return fmt.Sprint(d.Keyspace) == text })).Name
	case !isID(text):
		name = strings.TrimPrefix(text, project+"/")
	case kind == "project":
		var all []api.PageProjectViewItems
		all, err = s.AllProjects(ctx)
		name = value(first(all, func(p api.PageProjectViewItems) bool { return p.ID == text })).Name
	case kind == "vm":
		found, failure := s.referencedVm(ctx, project, text)
		name, err = value(found).Name, failure
	case kind == "volume":
		found, failure := s.referencedVolume(ctx, project, text)
		name, err = value(found).Name, failure
	case kind == "image":
		found, failure := s.imageName(ctx, project, &text)
		name, err = value(found), failure
	}
	if api.IsNotFound(err) {
		err = nil
	}
	return cmp.Or(name, text), err
}
