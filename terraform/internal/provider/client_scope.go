package provider

import (
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

var clientScopes = &kind[clientScope, *clientScope]{
	name: "client_scope", description: "Claims and audiences that OAuth clients can request.",
	attributes: attributes{
		"name":        text(required, "The name that clients request, such as `orders:read`.", replaces),
		"realm":       text(optional, "The realm whose clients can use it. Default: all clients can.", replaces),
		"description": text(optional, "What it is for."),
		"claims": schema.ListNestedAttribute{Optional: true, Description: "The claims that it adds.", NestedObject: schema.NestedAttributeObject{
			Attributes: attributes{
				"name":   text(required, "The claim's name. Dots lead into nested objects."),
				"source": text(required, "The source of its value, such as `attribute:department`."),
				"tokens": textList(optional, "Where it appears: `id`, `access` or `userinfo`. Default: everywhere."),
				"type":   oneOf(text(optional, "The type to convert its values to."), "string", "integer", "boolean", "json"),
				"prefix": text(optional, "Text to put before each value."),
			},
		}},
		"audiences":              textSet(optional, "The audiences that it adds to access tokens."),
		"required_roles":         textSet(optional, "Names of groups. If there are any, it applies only to their members."),
		"assignment":             oneOf(text(chosen, "How new clients get it. Default: `none`."), "none", "default", "optional"),
		"include_in_token_scope": flag(true, "Name it in the claim `scope`."),
	},
}

type clientScope struct {
	common
	Name                string       `tfsdk:"name"`
	Realm               *string      `tfsdk:"realm"`
	Description         *string      `tfsdk:"description"`
	Claims              []scopeClaim `tfsdk:"claims"`
	Audiences           []string     `tfsdk:"audiences"`
	RequiredRoles       []string     `tfsdk:"required_roles"`
	Assignment          *string      `tfsdk:"assignment"`
	IncludeInTokenScope bool         `tfsdk:"include_in_token_scope"`
}

type scopeClaim struct {
	Name   string   `tfsdk:"name"`
	Source string   `tfsdk:"source"`
	Tokens []string `tfsdk:"tokens"`
	Type   *string  `tfsdk:"type"`
	Prefix *string  `tfsdk:"prefix"`
}

// path returns what names the scope in a request. The leading slash of a scope outside any realm keeps a name that
// has a slash from being read as a realm's.
func (c *clientScope) path() string { return value(c.Realm) + "/" + c.Name }

// locate keeps the ID as the name. The API reads REALM/NAME and NAME alike.
func (c *clientScope) locate(id string) error {
	c.ID = &id
	return nil
}

func (c *clientScope) claims() []api.ScopeClaim {
	return orEmpty(convert(c.Claims, func(claim scopeClaim) api.ScopeClaim { return api.ScopeClaim(claim) }))
}

func (c *clientScope) create(ctx context.Context, s *session) error {
	_, err := s.forCredentials().CreateClientScope(ctx, api.ClientScopeCreate{
		Name: c.Name, Realm: c.Realm, Description: c.Description, Claims: c.claims(), Audiences: c.Audiences,
		RequiredRoles: c.RequiredRoles, Assignment: c.Assignment, IncludeInTokenScope: &c.IncludeInTokenScope,
	})
	if err == nil {
		c.ID = ptr(c.path())
	}
	return err
}

func (c *clientScope) read(ctx context.Context, s *session) error {
	path := c.path()
	if isImport := c.Name == ""; isImport {
		path = value(c.ID)
	}
	found, err := s.GetClientScope(ctx, path)
	if err != nil {
		return err
	}
	c.Name, c.Realm = found.Name, found.Realm
	c.ID = ptr(c.path())
	c.Description = nonZero(found.Description)
	c.Claims = convert(found.Claims, func(claim api.ScopeClaim) scopeClaim { return scopeClaim(claim) })
	c.Audiences = slices.Sorted(slices.Values(found.Audiences))
	c.RequiredRoles = slices.Sorted(slices.Values(found.RequiredRoles))
	c.Assignment = &found.Assignment
	c.IncludeInTokenScope = found.IncludeInTokenScope
	return nil
}

func (c *clientScope) update(ctx context.Context, s *session, _ *clientScope) error {
	_, err := s.forCredentials().UpdateClientScope(ctx, c.path(), api.ClientScopeUpdate{
		Description: ptr(value(c.Description)), Claims: c.claims(), Audiences: orEmpty(c.Audiences),
		RequiredRoles: orEmpty(c.RequiredRoles), Assignment: c.Assignment, IncludeInTokenScope: &c.IncludeInTokenScope,
	})
	return err
}

func (c *clientScope) delete(ctx context.Context, s *session) error {
	return s.forCredentials().DeleteClientScope(ctx, c.path())
}
