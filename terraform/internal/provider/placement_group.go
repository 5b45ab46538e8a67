package provider

import (
	"context"
	"slices"

	"hearth.internal/sdk/api"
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
	namedInProject
	Policy string `tfsdk:"policy"`
	Strict bool   `tfsdk:"strict"`
}

func (g *placementGroup) create(ctx context.Context, s *session) error {
	rule := map[string]string{"anti-affinity": "apart", "affinity": "together"}[g.Policy]
	_, err := s.CreatePlacementGroup(ctx, s.project(&g.Project), api.GroupCreate{Name: g.Name, Rule: rule, Strict: &g.Strict})
	if err == nil {
		g.found()
	}
	return err
}

func (g *placementGroup) read(ctx context.Context, s *session) error {
	found, err := s.GetPlacementGroup(ctx, s.project(&g.Project), g.Name)
	if err == nil {
		g.found()
		g.Policy, g.Strict = map[string]string{"apart": "anti-affinity", "together": "affinity"}[found.Rule], found.Strict
	}
	return err
}

// Only `timeouts` changes in place.
func (*placementGroup) update(context.Context, *session, *placementGroup) error { return nil }

func (g *placementGroup) delete(ctx context.Context, s *session) error {
	return s.DeletePlacementGroup(ctx, *g.Project, g.Name)
}

func (g *placementGroup) release(ctx context.Context, s *session) error {
	return s.eachVm(ctx, *g.Project, func(vm *api.Vm) (err error) {
		if slices.Contains(vm.Groups, g.Name) {
			err = s.releaseVm(ctx, *g.Project, vm.Name)
		}
		return err
	})
}
