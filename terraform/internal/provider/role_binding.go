package provider

import (
	"context"
	"errors"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"

	"hearth.internal/sdk/api"
)

var roleBindings = &kind[roleBinding, *roleBinding]{
	name: "role_binding", description: "Grants a role to a subject on a scope.",
	attributes: attributes{
		"subject": text(required, "Who gets the role, such as `user/ada` or `group/developers`.", replaces),
		"role":    text(required, "`viewer`, `operator`, `admin` or a custom role.", replaces),
		"scope":   text(required, "Where it applies, such as `project/shop` or `root`.", replaces),
		"condition": schema.SingleNestedAttribute{
			Optional: true, Description: "Tests that must all hold.", PlanModifiers: []planmodifier.Object{modifier(replaces)},
			Attributes: attributes{
				"networks":     allowList("Networks, one of which must contain the client's address.", "any"),
				"name_prefix":  text(optional, "Prefix of the resource's name."),
				"tags":         textMap(optional, "Tags that the resource must have."),
				"not_tags":     textMap(optional, "Tags that the resource must not have."),
				"mfa_within_s": number(optional, "Maximum seconds since two-factor authentication."),
				"not_before_s": number(optional, "Start of validity, in Unix seconds."),
				"not_after_s":  number(optional, "End of validity, in Unix seconds."),
				"hours": schema.SingleNestedAttribute{Optional: true, Description: "A daily time window.", Attributes: attributes{
					"from":  number(required, "The first minute of the day, in UTC."),
					"until": number(required, "The minute after the last one."),
				}},
			},
		},
	},
}

type roleBinding struct {
	common
	Subject   string     `tfsdk:"subject"`
	Role      string     `tfsdk:"role"`
	Scope     string     `tfsdk:"scope"`
	Condition *condition `tfsdk:"condition"`
}

type condition struct {
	Networks   []string          `tfsdk:"networks"`
	NamePrefix *string           `tfsdk:"name_prefix"`
	Tags       map[string]string `tfsdk:"tags"`
	NotTags    map[string]string `tfsdk:"not_tags"`
	MFAWithinS *int64            `tfsdk:"mfa_within_s"`
	NotBeforeS *int64            `tfsdk:"not_before_s"`
	NotAfterS  *int64            `tfsdk:"not_after_s"`
	Hours      *hours            `tfsdk:"hours"`
}

type hours struct {
	From  int64 `tfsdk:"from"`
	Until int64 `tfsdk:"until"`
}

func (b *roleBinding) locate(id string) error {
	last := strings.LastIndex(id, "/")
	if last < 1 {
		return errors.New("expected SCOPE/ID, such as project/shop/ID; `hearth iam binding list` shows the IDs")
	}
	b.Scope, b.ID = id[:last], ptr(id[last+1:])
	return nil
}

func (b *roleBinding) create(ctx context.Context, s *session) error {
	request := api.NewBinding{Subject: b.Subject, Role: b.Role, On: b.Scope}
	if c := b.Condition; c != nil {
		request.Condition = &api.Condition{
			Networks: c.Networks, NamePrefix: c.NamePrefix, Tags: c.Tags, NotTags: c.NotTags, MFAWithinS: c.MFAWithinS,
			NotBeforeS: c.NotBeforeS, NotAfterS: c.NotAfterS, Hours: (*api.ConditionHours)(c.Hours),
		}
	}
	created, err := s.CreateBinding(ctx, request)
	if err == nil {
		b.ID = &created.ID
	}
	return err
}

func (b *roleBinding) read(ctx context.Context, s *session) error {
	all, err := s.AllBindings(ctx, b.Scope)
	if err != nil {
		return err
	}
	for _, found := range all {
		if found.ID != value(b.ID) {
			continue
		}
		b.Subject, b.Role, b.Scope, b.Condition = found.Subject, found.Role, found.On, nil
		if c := found.Condition; c != nil {
			b.Condition = &condition{c.Networks, c.NamePrefix, c.Tags, c.NotTags, c.MFAWithinS, c.NotBeforeS, c.NotAfterS, (*hours)(c.Hours)}
		}
		return nil
	}
	return withinVisibleParent(api.NotFound("%s has no role binding %s", b.Scope, value(b.ID)))
}

// Only `timeouts` changes in place.
func (*roleBinding) update(context.Context, *session, *roleBinding) error { return nil }

func (b *roleBinding) delete(ctx context.Context, s *session) error {
	return s.DeleteBinding(ctx, *b.ID)
}
