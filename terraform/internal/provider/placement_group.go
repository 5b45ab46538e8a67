package provider

import (
	"context"

	"hearth.internal/sdk/api"
)

var placementGroups = &kind[placementGroup, *placementGroup]{
	name: "placement_group", description: "Keeps VMs on different nodes, or on the same one.",
	attributes: attributes{
		"project": projectAttribute,
		"name":    nameAttribute,
		"policy":  oneOf(text(required, "`anti-affinity` or `affinity`."), "anti-affinity", "affinity"),
		"strict":  flag(false, "Reject a VM that cannot satisfy the policy."),
		"labels":  labelsAttribute,
	},
}

type placementGroup struct {
	namedInProject
	labelled
	Policy string `tfsdk:"policy"`
	Strict bool   `tfsdk:"strict"`
}

func (g *placementGroup) rule() string {
	return map[string]string{"anti-affinity": "apart", "affinity": "together"}[g.Policy]
}

func (g *placementGroup) create(ctx context.Context, s *session) error {
	_, err := s.CreatePlacementGroup(ctx, s.project(&g.Project), api.GroupCreate{Name: g.Name, Rule: g.rule(), Strict: &g.Strict, Labels: g.Labels})
	if err == nil {
		g.found()
	}
	return err
}

func (g *placementGroup) read(ctx context.Context, s *session) error {
	found, err := s.GetPlacementGroup(ctx, s.project(&g.Project), g.Name)
	if err == nil && value(found.DeleteWhenUnused) {
		return api.NotFound("the placement group %q is being deleted", g.Name)
	}
	if err == nil {
		g.found()
		g.readLabels(found.Labels)
		g.Policy, g.Strict = map[string]string{"apart": "anti-affinity", "together": "affinity"}[found.Rule], found.Strict
	}
	return err
}

func (g *placementGroup) update(ctx context.Context, s *session, old *placementGroup) error {
	patch := api.PlacementGroupUpdate{
		Rule: changed(ptr(g.rule()), ptr(old.rule())), Strict: changed(&g.Strict, &old.Strict), Labels: g.labelPatch(old.labelled),
	}
	if !differs(patch, api.PlacementGroupUpdate{}) {
		return nil
	}
	_, err := s.UpdatePlacementGroup(ctx, *g.Project, g.Name, patch)
	return err
}

func (g *placementGroup) delete(ctx context.Context, s *session) error {
	const consequence = "It stays in effect until no VM is in it, and is deleted then."
	return s.deleteWhenUnused("Placement group "+g.Name, consequence, func(query ...api.Param) error {
		return s.DeletePlacementGroupWith(ctx, *g.Project, g.Name, query...)
	})
}
