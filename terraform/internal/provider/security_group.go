package provider

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

const defaultSecurityGroup = "default"

// withoutDefault returns nil for the groups of a VM or NIC that has been given none.
func withoutDefault(groups []string) []string {
	if slices.Equal(groups, []string{defaultSecurityGroup}) {
		return nil
	}
	return nonEmpty(groups)
}

var securityGroups = &kind[securityGroup, *securityGroup]{
	name: "security_group", description: "Ingress and egress rules for VMs.",
	preexists: func(g *securityGroup) bool { return g.Name == defaultSecurityGroup },
	attributes: attributes{
		"project":         projectAttribute,
		"name":            nameAttribute,
		"labels":          labelsAttribute,
		"closed_egress":   flag(false, "Deny all egress if there is no egress rule. Otherwise such a group allows all egress."),
		"exclusive_rules": boolean(optional, "Remove every rule that is not in `rules`. Default: true."),
		"rules": schema.SetNestedAttribute{Optional: true, Description: "Allow rules.", NestedObject: schema.NestedAttributeObject{
			Attributes: attributes{
				"direction": oneOf(text(required, "`ingress` or `egress`."), "ingress", "egress"),
				"traffic":   text(required, "Protocol and ports, such as `tcp:22`, `udp:8000-8100`, `icmp` or `any`."),
				"peer":      text(required, "A network, a security group, `outside` or `anyone`."),
			},
		}},
	},
}

type securityGroup struct {
	namedInProject
	labelled
	ClosedEgress   bool   `tfsdk:"closed_egress"`
	Rules          []rule `tfsdk:"rules"`
	ExclusiveRules *bool  `tfsdk:"exclusive_rules"`
}

func (g *securityGroup) isExclusive() bool { return g.ExclusiveRules == nil || *g.ExclusiveRules }

type rule struct {
	Direction string `tfsdk:"direction"`
	Traffic   string `tfsdk:"traffic"`
	Peer      string `tfsdk:"peer"`
}

// The rule that the API gives a new group without egress rules.
var freeEgress = rule{"egress", "any", "anyone"}

func isEgress(r rule) bool { return r.Direction == "egress" }

// effective returns all rules that the group should have.
func (g *securityGroup) effective() []api.SecurityRule {
	rules := slices.Clone(g.Rules)
	if !g.ClosedEgress && !slices.ContainsFunc(rules, isEgress) {
		rules = append(rules, freeEgress)
	}
	return convert(rules, func(r rule) api.SecurityRule { return api.SecurityRule(r) })
}

func (g *securityGroup) create(ctx context.Context, s *session) (err error) {
	project := s.project(&g.Project)
	if g.Name == defaultSecurityGroup {
		err = g.update(ctx, s, &securityGroup{})
	} else {
		_, err = s.CreateSecurityGroup(ctx, project, api.SecurityGroupCreate{Name: g.Name, Rules: g.effective(), ClosedEgress: ptr(true), Labels: g.Labels})
	}
	if err == nil {
		g.found()
	}
	return err
}

func (g *securityGroup) read(ctx context.Context, s *session) error {
	found, err := s.GetSecurityGroup(ctx, s.project(&g.Project), g.Name)
	if err != nil {
		return err
	}
	if value(found.DeleteWhenUnused) {
		return api.NotFound("the security group %q is being deleted", g.Name)
	}
	g.found()
	g.readLabels(found.Labels)
	if !g.isExclusive() {
		return nil
	}
	rules := convert(found.Rules, func(r api.SecurityRule) rule { return rule(r) })
	others := slices.DeleteFunc(slices.Clone(rules), func(r rule) bool { return r == freeEgress })
	if !slices.ContainsFunc(others, isEgress) {
		// Egress is either free or closed, which `closed_egress` says without a rule.
		g.ClosedEgress, rules = len(others) == len(rules), others
	}
	g.Rules = nonEmpty(rules)
	return nil
}

// update replaces its rules in one atomic request, in which removals come first.
func (g *securityGroup) update(ctx context.Context, s *session, old *securityGroup) error {
	if labels := g.labelPatch(old.labelled); labels != nil {
		if _, err := s.UpdateSecurityGroup(ctx, *g.Project, g.Name, api.LabelsUpdate{Labels: labels}); err != nil {
			return err
		}
	}
	s.rules.Lock()
	defer s.rules.Unlock()
	if s.adopts {
		// An import also reads the rules of others.
		old = &securityGroup{}
	}
	change := api.SecurityRulesChange{Remove: old.effective(), Add: g.effective()}
	if g.isExclusive() {
		current, err := s.GetSecurityGroup(ctx, *g.Project, g.Name)
		if err != nil {
			return err
		}
		change.Remove = current.Rules
	}
	_, err := s.ChangeSecurityRules(ctx, *g.Project, g.Name, change)
	return err
}

func (g *securityGroup) delete(ctx context.Context, s *session) error {
	if g.Name == defaultSecurityGroup {
		s.diagnostics.AddWarning("The default security group cannot be deleted", "It keeps its rules and is no longer managed.")
		return nil
	}
	const consequence = "It stays in effect until no VM is in it and no rule names it, and is deleted then."
	return s.deleteWhenUnused("Security group "+g.Name, consequence, func(query ...api.Param) error {
		return s.DeleteSecurityGroup(ctx, *g.Project, g.Name, query...)
	})
}
