package provider

import (
	"context"

	"hearth/terraform/internal/api"
)

var placementGroups = &kind[placementGroup, *placementGroup]{
	name: "placement_group", description: "Keeps VMs on different nodes, or on the same one.",
	attributes: attributes{
		"project": projectAttribute,
		"name":    nameAttribute,
		"policy":  oneOf(text(required, "`anti-affinity` or `affinity`.", replaces), "anti-affinity", "affinity"),
		"strict":  flag(false, "Reject a VM that cannot satisfy the policy.", replaces),
	},
}

type placementGroup struct {
	inProject
	Policy string `tfsdk:"policy"`
	Strict bool   `tfsdk:"strict"`
}

func (g *placementGroup) create(ctx context.Context, s *session) error {
	rule := map[string]string{"anti-affinity": "apart", "affinity": "together"}[g.Policy]
	_, err := s.CreateGroup(ctx, s.project(&g.Project), api.GroupCreate{Name: g.Name, Rule: rule, Strict: &g.Strict})
	if err == nil {
		g.found()
	}
	return err
}

func (g *placementGroup) read(ctx context.Context, s *session) error {
	found, err := s.GetGroup(ctx, s.project(&g.Project), g.Name)
	if err == nil {
		g.found()
		g.Policy, g.Strict = map[string]string{"apart": "anti-affinity", "together": "affinity"}[found.Rule], found.Strict
	}
	return err
}

// Only `timeouts` changes in place.
func (*placementGroup) update(context.Context, *session, *placementGroup) error { return nil }

func (g *placementGroup) delete(ctx context.Context, s *session) error {
	return s.DeleteGroup(ctx, *g.Project, g.Name)
}
