package provider

import (
	"context"
	"strings"

	"hearth.internal/sdk/api"
)

var serviceAccounts = &kind[serviceAccount, *serviceAccount]{
	name: "service_account", description: "An identity for programs, without credentials.",
	attributes: attributes{
		"project": projectAttribute,
		"name":    label("Name, unique in the project."),
		"subject": subjectAttribute,
		"labels":  labelsAttribute,
		"uuid":    uuidAttribute,
	},
}

type serviceAccount struct {
	principal
	labelled
	Project *string `tfsdk:"project"`
}

func (a *serviceAccount) locate(id string) error {
	var named inProject
	err := named.locate(strings.TrimPrefix(id, "service-account/"))
	a.Project, a.Name = named.Project, named.Name
	return err
}

func (a *serviceAccount) subject() string { return "service-account/" + *a.Project + "/" + a.Name }

func (a *serviceAccount) create(ctx context.Context, s *session) error {
	created, err := s.CreateServiceAccount(ctx, s.project(&a.Project), api.NewServiceAccount{Name: a.Name, Labels: a.Labels})
	if err != nil {
		return err
	}
	return a.found(a.subject(), created.ID)
}

func (a *serviceAccount) read(ctx context.Context, s *session) error {
	all, err := s.AllServiceAccounts(ctx, s.project(&a.Project))
	if err != nil {
		return err
	}
	for _, found := range all {
		if found.Name == a.Name {
			a.readLabels(found.Labels)
			return a.found(a.subject(), found.ID)
		}
	}
	return api.NotFound("the project %q has no service account %q", *a.Project, a.Name)
}

func (a *serviceAccount) update(ctx context.Context, s *session, old *serviceAccount) (err error) {
	if labels := a.labelPatch(old.labelled); labels != nil {
		_, err = s.UpdateServiceAccount(ctx, *a.Project, a.Name, api.ServiceAccountUpdate{Labels: labels})
	}
	return err
}

func (a *serviceAccount) delete(ctx context.Context, s *session) error {
	return s.DeleteServiceAccount(ctx, *a.Project, a.Name)
}
