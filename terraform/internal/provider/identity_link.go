package provider

import (
	"context"
	"errors"
	"slices"
	"strings"

	"hearth.internal/sdk/api"
)

var identityLinks = &kind[identityLink, *identityLink]{
	name: "identity_link", description: "Lets a VM, or an identity of another provider, sign in as a user or service account.",
	attributes: attributes{
		"subject":           text(required, "As whom it signs in, such as `service-account/shop/deploy`.", replaces),
		"identity_provider": text(required, "The provider's name, or `vm`.", replaces),
		"sub":               text(required, "The `sub` of its tokens; for a VM, its `id`.", replaces),
	},
}

type identityLink struct {
	common
	Subject  string `tfsdk:"subject"`
	Provider string `tfsdk:"identity_provider"`
	Sub      string `tfsdk:"sub"`
}

func (l *identityLink) locate(id string) error {
	parts := strings.SplitN(id, ",", 3)
	if len(parts) != 3 {
		return errors.New("expected SUBJECT,PROVIDER,SUB; `hearth iam link list` shows them")
	}
	l.Subject = parts[0]
	l.Provider = parts[1]
	l.Sub = parts[2]
	return nil
}

func (l *identityLink) id() *string { return ptr(l.Subject + "," + l.Provider + "," + l.Sub) }

func (l *identityLink) create(ctx context.Context, s *session) error {
	if err := s.forCredentials().CreateLink(ctx, api.Link{Subject: l.Subject, Provider: l.Provider, Sub: l.Sub}); err != nil {
		return err
	}
	l.ID = l.id()
	return nil
}

func (l *identityLink) read(ctx context.Context, s *session) error {
	links, err := s.ListLinks(ctx, api.WithSubject(l.Subject))
	if err != nil {
		return err
	}
	isThisLink := func(link api.Link) bool { return link.Provider == l.Provider && link.Sub == l.Sub }
	if !slices.ContainsFunc(*links, isThisLink) {
		return withinVisibleParent(api.NotFound("%s has no link to %q of %s", l.Subject, l.Sub, l.Provider))
	}
	l.ID = l.id()
	return nil
}

// Only `timeouts` changes in place.
func (*identityLink) update(context.Context, *session, *identityLink) error { return nil }

func (l *identityLink) delete(ctx context.Context, s *session) error {
	return s.DeleteLink(ctx, api.WithSubject(l.Subject), api.WithProvider(l.Provider), api.WithSub(l.Sub))
}
