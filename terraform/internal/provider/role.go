package provider

import (
	"context"
	"slices"

	"hearth.internal/sdk/api"
)

var roles = &kind[role, *role]{
	name: "role", description: "A custom role.",
	attributes: attributes{
		"name":    text(required, "Name, unique in the cluster.", replaces),
		"actions": textSet(required, "The permissions that it grants, such as `vmc.vm.get`."),
		"scope":   text(chosen, "The scope that owns it: `root` (default) or `organisation/NAME`.", replaces),
	},
}

type role struct {
	common
	Name    string   `tfsdk:"name"`
	Actions []string `tfsdk:"actions"`
	Scope   *string  `tfsdk:"scope"`
}

func (r *role) locate(id string) error {
	r.Name = id
	return nil
}

func (r *role) create(ctx context.Context, s *session) error {
	if _, err := s.CreateRole(ctx, api.NewRole{Name: r.Name, Actions: r.Actions, On: r.Scope}); err != nil {
		return err
	}
	r.ID = ptr(r.Name)
	return nil
}

func (r *role) read(ctx context.Context, s *session) error {
	found, err := s.GetRole(ctx, r.Name)
	if err != nil {
		return err
	}
	r.ID = &found.Name
	r.Actions = slices.Sorted(slices.Values(found.Actions))
	r.Scope = found.Owner
	return nil
}

func (r *role) update(ctx context.Context, s *session, _ *role) error {
	_, err := s.ChangeRole(ctx, r.Name, api.RoleChange{Actions: r.Actions})
	return err
}

func (r *role) delete(ctx context.Context, s *session) error { return s.DeleteRole(ctx, r.Name) }
