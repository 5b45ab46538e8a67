package provider

import (
	"context"
	"errors"
	"slices"
	"strings"

	"hearth.internal/sdk/api"
)

var securityGroupRules = &kind[securityGroupRule, *securityGroupRule]{
	name: "security_group_rule", description: "One rule of a security group.",
	attributes: attributes{
		"project":        projectAttribute,
		"security_group": text(required, "Name or ID of the group.", replaces),
		"direction":      oneOf(text(required, "`ingress` or `egress`.", replaces), "ingress", "egress"),
		"traffic":        text(required, "Protocol and ports, such as `tcp:22`, `udp:8000-8100`, `icmp` or `any`.", replaces),
		"peer":           text(required, "A network, a security group, `outside` or `anyone`.", replaces),
		"normalized":     textList(readOnly, "The rules that the server made of it, each as `DIRECTION/TRAFFIC/PEER`.", stable),
	},
}

type securityGroupRule struct {
	common
	rule
	Project    *string  `tfsdk:"project"`
	Group      string   `tfsdk:"security_group"`
	Normalized []string `tfsdk:"normalized"`
}

func ruleText(r api.SecurityRule) string { return r.Direction + "/" + r.Traffic + "/" + r.Peer }

func (r *securityGroupRule) locate(id string) error {
	parts := strings.SplitN(id, "/", 5)
	if len(parts) != 5 {
		return errors.New("expected PROJECT/GROUP/DIRECTION/TRAFFIC/PEER, such as shop/web/ingress/tcp:22/192.0.2.0/24")
	}
	r.Project, r.Group, r.rule = &parts[0], parts[1], rule{parts[2], parts[3], parts[4]}
	return nil
}

func (r *securityGroupRule) found(normalized []string) {
	r.ID, r.Normalized = ptr(*r.Project+"/"+r.Group+"/"+normalized[0]), normalized
}

func (r *securityGroupRule) create(ctx context.Context, s *session) error {
	s.rules.Lock()
	defer s.rules.Unlock()
	before, err := s.GetSecurityGroup(ctx, s.project(&r.Project), r.Group)
	if err != nil {
		return err
	}
	after, err := s.ChangeSecurityRules(ctx, *r.Project, r.Group, api.SecurityRulesChange{Add: []api.SecurityRule{api.SecurityRule(r.rule)}})
	if err != nil {
		return err
	}
	added := slices.DeleteFunc(after.Rules, func(each api.SecurityRule) bool { return slices.Contains(before.Rules, each) })
	if len(added) == 0 {
		return errExists
	}
	if len(added) <= strings.Count(r.Traffic, ",") {
		// Destroying it would close the ports of another rule.
		_, err = s.ChangeSecurityRules(ctx, *r.Project, r.Group, api.SecurityRulesChange{Remove: added})
		return errors.Join(errors.New("the group already has a rule for some of these ports; list only the others"), err)
	}
	r.found(convert(added, ruleText))
	return nil
}

func (r *securityGroupRule) read(ctx context.Context, s *session) error {
	group, err := s.GetSecurityGroup(ctx, s.project(&r.Project), r.Group)
	if err != nil {
		return err
	}
	own, all := r.Normalized, convert(group.Rules, ruleText)
	if own == nil {
		own = []string{ruleText(api.SecurityRule(r.rule))}
	}
	present := slices.DeleteFunc(slices.Clone(own), func(each string) bool { return !slices.Contains(all, each) })
	if len(present) == 0 {
		return api.NotFound("the security group %q has no rule %s", r.Group, own[0])
	}
	if len(present) < len(own) {
		// What is left of a list of ports. The difference replaces the resource.
		protocol, _, _ := strings.Cut(strings.Split(present[0], "/")[1], ":")
		ports := convert(present, func(each string) string { return strings.TrimPrefix(strings.Split(each, "/")[1], protocol+":") })
		r.Traffic = protocol + ":" + strings.Join(ports, ",")
	}
	r.found(present)
	return nil
}

// Only `timeouts` changes in place.
func (*securityGroupRule) update(context.Context, *session, *securityGroupRule) error { return nil }

func (r *securityGroupRule) delete(ctx context.Context, s *session) error {
	s.rules.Lock()
	defer s.rules.Unlock()
	own := api.SecurityRule{Direction: r.Direction, Traffic: r.Traffic, Peer: strings.TrimPrefix(r.Peer, *r.Project+"/")}
	_, err := s.ChangeSecurityRules(ctx, *r.Project, r.Group, api.SecurityRulesChange{Remove: []api.SecurityRule{own}})
	return err
}
