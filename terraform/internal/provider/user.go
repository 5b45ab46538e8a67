package provider

import (
	"cmp"
	"context"
	"strings"

	"hearth.internal/sdk/api"
)

var users = &kind[user, *user]{
	name: "user", description: "A user, without a password.",
	attributes: attributes{
		"name":         text(required, "The username.", equivalent(strings.ToLower), replaces),
		"email":        text(chosen, "Email address."),
		"display_name": text(chosen, "The full name."),
		"given_name":   text(chosen, "Given name."),
		"family_name":  text(chosen, "Family name."),
		"disabled":     boolean(chosen, "Refuse the user's sign-ins and tokens."),
		"require_mfa":  boolean(chosen, "Require a second factor."),
		"subject":      subjectAttribute,
		"uuid":         uuidAttribute,
	},
}

type user struct {
	principal
	Email       *string `tfsdk:"email"`
	DisplayName *string `tfsdk:"display_name"`
	GivenName   *string `tfsdk:"given_name"`
	FamilyName  *string `tfsdk:"family_name"`
	Disabled    *bool   `tfsdk:"disabled"`
	RequireMFA  *bool   `tfsdk:"require_mfa"`
}

func (u *user) locate(id string) error {
	u.Name = strings.TrimPrefix(id, "user/")
	return nil
}

func (u *user) create(ctx context.Context, s *session) error {
	set := u.change(&user{})
	created, err := s.forCredentials().CreateUser(ctx, api.NewUser{
		Name: u.Name, Email: set.Email, DisplayName: set.DisplayName, GivenName: set.GivenName, FamilyName: set.FamilyName, RequireMFA: set.RequireMFA,
	})
	if err == nil {
		err = u.found("user/"+created.Name, created.ID)
	}
	if err == nil && set.Disabled != nil {
		_, err = s.ChangeUser(ctx, u.Name, api.UserChange{Disabled: set.Disabled})
	}
	return err
}

func (u *user) read(ctx context.Context, s *session) error {
	found, err := s.GetUser(ctx, u.Name)
	if err != nil {
		return err
	}
	u.Name, u.Disabled, u.RequireMFA = cmp.Or(value(found.Username), found.Name), &found.Disabled, ptr(value(found.RequireMFA))
	u.Email, u.DisplayName, u.GivenName, u.FamilyName = found.Email, found.DisplayName, found.GivenName, found.FamilyName
	return u.found("user/"+found.Name, found.ID)
}

func (u *user) change(old *user) api.UserChange {
	return api.UserChange{
		Email: changedFromZero(u.Email, old.Email), DisplayName: changedFromZero(u.DisplayName, old.DisplayName),
		GivenName: changedFromZero(u.GivenName, old.GivenName), FamilyName: changedFromZero(u.FamilyName, old.FamilyName),
		Disabled: changedFromZero(u.Disabled, old.Disabled), RequireMFA: changedFromZero(u.RequireMFA, old.RequireMFA),
	}
}

func (u *user) update(ctx context.Context, s *session, old *user) (err error) {
	if change := u.change(old); change.Email != nil {
		_, err = s.forCredentials().ChangeUser(ctx, u.Name, change)
	} else if differs(change, api.UserChange{}) {
		_, err = s.ChangeUser(ctx, u.Name, change)
	}
	return err
}

func (u *user) delete(ctx context.Context, s *session) error { return s.DeleteUser(ctx, u.Name) }
