package provider

import (
	"context"
	"fmt"
	"time"

	"hearth.internal/sdk/api"
)

var projects = &kind[project, *project]{
	name: "project", description: "A project.", lookup: []string{"name"}, writeOnly: []string{"skip_empty_check"},
	attributes: attributes{
		"name":             label("Name, unique in the cluster."),
		"organisation":     text(chosen, "The organisation that owns it. Default: `default`."),
		"labels":           labelsAttribute,
		"folder":           text(optional, "The parent folder in that organisation."),
		"skip_empty_check": boolean(optional, "Delete the project even if it has resources. They keep running, and are inaccessible until the project is restored."),
	},
}

type project struct {
	common
	labelled
	Name           string  `tfsdk:"name"`
	Organisation   *string `tfsdk:"organisation"`
	Folder         *string `tfsdk:"folder"`
	SkipEmptyCheck *bool   `tfsdk:"skip_empty_check"`
}

func (p *project) locate(id string) error {
	p.Name = id
	return nil
}

func (p *project) create(ctx context.Context, s *session) error {
	created, err := s.CreateProject(ctx, api.NewProject{Name: p.Name, Organisation: p.Organisation, Folder: p.Folder, Labels: p.Labels})
	if err == nil {
		p.ID = &created.ID
		s.projectCreated.Store(ptr(time.Now()))
	}
	return err
}

func (p *project) read(ctx context.Context, s *session) error {
	found, err := s.GetProject(ctx, p.Name)
	if err != nil {
		return err
	}
	if p.ID != nil && *p.ID != found.ID {
		return api.NotFound("the project %q has been deleted and created again", p.Name)
	}
	p.ID, p.Organisation, p.Folder = &found.ID, &found.Organisation, found.Folder
	p.readLabels(found.Labels)
	return nil
}

func (p *project) update(ctx context.Context, s *session, old *project) (err error) {
	if differs(p.Organisation, old.Organisation) || differs(p.Folder, old.Folder) {
		_, err = s.MoveProject(ctx, p.Name, api.ProjectMove{Organisation: p.Organisation, Folder: p.Folder})
	}
	if labels := p.labelPatch(old.labelled); err == nil && labels != nil {
		_, err = s.MoveProject(ctx, p.Name, api.ProjectMove{Labels: labels})
	}
	return err
}

func (p *project) delete(ctx context.Context, s *session) error {
	if !value(p.SkipEmptyCheck) {
		if _, err := s.GetProject(ctx, p.Name); err != nil {
			return err
		}
		// A server without this route would delete the project whatever it has.
		if _, err := s.GetProjectQuotas(ctx, p.Name); api.IsNotFound(err) {
			return fmt.Errorf("the server's release cannot check that the project %q is empty; upgrade it, or set `skip_empty_check`", p.Name)
		} else if err != nil {
			return err
		}
	}
	return s.DeleteProject(ctx, p.Name, api.WithForce(value(p.SkipEmptyCheck)))
}
