package provider

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"hearth.internal/sdk/api"
)

var groups = &kind[group, *group]{
	name: "group", description: "A group of users, service accounts and other groups.",
	attributes: attributes{
		"name":        text(required, "Name, unique in the cluster.", equivalent(strings.ToLower), replaces),
		"members":     textSet(optional, "Subjects of all members, such as `user/ada`."),
		"require_mfa": boolean(chosen, "Require a second factor of its members."),
		"subject":     subjectAttribute,
		"uuid":        uuidAttribute,
	},
}

type group struct {
	principal
	Members    []string `tfsdk:"members"`
	RequireMFA *bool    `tfsdk:"require_mfa"`
}

func (g *group) locate(id string) error {
	g.Name = strings.TrimPrefix(id, "group/")
	return nil
}

func (g *group) create(ctx context.Context, s *session) error { return g.update(ctx, s, &group{}) }

func (g *group) read(ctx context.Context, s *session) error {
	found, err := s.GetGroup(ctx, g.Name)
	if err != nil {
		return err
	}
	g.Name, g.RequireMFA = cmp.Or(value(found.DisplayName), found.Name), ptr(value(found.RequireMFA))
	g.Members = slices.Sorted(slices.Values(found.Members))
	return g.found("group/"+found.Name, found.ID)
}

func (g *group) update(ctx context.Context, s *session, old *group) error {
	stored, err := s.PutGroup(ctx, g.Name, api.GroupMembers{Members: orEmpty(g.Members)})
	if err == nil {
		err = g.found("group/"+stored.Name, stored.ID)
	}
	if required := changedFromZero(g.RequireMFA, old.RequireMFA); err == nil && required != nil {
		_, err = s.UpdateGroup(ctx, g.Name, api.GroupUpdate{RequireMFA: required})
	}
	return err
}

func (g *group) delete(ctx context.Context, s *session) error { return s.DeleteGroup(ctx, g.Name) }
