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
	// The model looks an ID up itself.
	keepsID bool
}

// hasLastingName is false if an apply can give the name to another resource while the referring one stays.
func (r reference) hasLastingName() bool {
	return r.kind != "vm" && r.kind != "volume" && r != toBootImage
}

var (
	toVm            = reference{kind: "vm", keepsID: true}
	toVolume        = reference{kind: "volume", keepsID: true}
	toFloatingIP    = reference{kind: "floating_ip", keepsID: true}
	toZone          = reference{kind: "dns_zone", keepsID: true}
	toBootImage     = reference{kind: "image", keepsID: true}
	toNetwork       = reference{kind: "network"}
	toSecurityGroup = reference{kind: "security_group"}
	toProject       = reference{kind: "project"}
)

// By kind and attribute, which may be a nested one. Every `project` is a reference too.
var references = map[string]map[string]reference{
	"vm": {
		"image": toBootImage, "cdroms": {kind: "image"}, "clone": toVm, "boot_volume": toVolume,
		"devices": {kind: "device_mapping"}, "placement_groups": {kind: "placement_group"},
		"network": toNetwork, "security_groups": toSecurityGroup, "kernel": {kind: "image"}, "volume": {kind: "volume"},
	},
	"image":               {"kernel": {kind: "image"}},
	"vm_nic":              {"vm": toVm, "network": toNetwork, "security_groups": toSecurityGroup},
	"vm_replication":      {"vm": toVm},
	"volume":              {"image": {kind: "image"}, "source": toVolume},
	"volume_attachment":   {"vm": toVm, "volume": toVolume},
	"backup_schedule":     {"vms": {kind: "vm"}, "exclude_volumes": {kind: "volume"}, "databases": {kind: "database"}},
	"security_group":      {"peer": toSecurityGroup},
	"security_group_rule": {"security_group": toSecurityGroup, "peer": toSecurityGroup},
	"floating_ip":         {"vm": toVm, "pool": {kind: "ip_pool"}},
	"port_forward":        {"vm": toVm, "floating_ip": toFloatingIP},
	"load_balancer":       {"pool": {kind: "ip_pool"}},
	"ip_pool":             {"projects": toProject},
	"bridged_network":     {"projects": toProject, "trusted_projects": toProject},
	"device_mapping":      {"projects": toProject},
	"dns_zone":            {"member_of": toZone},
	"dns_record":          {"zone": toZone, "vm": toVm, "floating_ip": toFloatingIP},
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

func (s *session) nameOfOptional(ctx context.Context, kind, project string, text *string) (*string, error) {
	if text == nil {
		return nil, nil
	}
	name, err := s.nameOf(ctx, kind, project, *text)
	return &name, err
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

// lookups has the ways to read the resources of one kind.
type lookups[T any] struct {
	get  func(nameOrID string) (*T, error)
	list func() ([]T, error)
	idOf func(T) string
}

// find returns the resource with the ID, or without one that of the name.
func find[T any](name, id string, by lookups[T]) (*T, error) {
	if id == "" {
		return by.get(name)
	}
	found, err := by.get(id)
	if err == nil && by.idOf(*found) == id {
		return found, nil
	}
	if err != nil && !api.IsNotFound(err) {
		return nil, err
	}
	// Servers up to release 42771329 find no ID. Their "not found" must not drop a resource from the state.
	all, listError := by.list()
	if listError != nil {
		return nil, listError
	}
	if found = first(all, func(each T) bool { return by.idOf(each) == id }); found != nil {
		return found, nil
	}
	return nil, cmp.Or(err, api.NotFound("nothing has the ID %s", id))
}
