package provider

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"hearth/terraform/internal/api"
)

var projects = &kind[project, *project]{
	name: "project", description: "A project.", lookup: []string{"name"}, writeOnly: []string{"skip_empty_check"},
	attributes: attributes{
		"name":             text(required, "Name, unique in the cluster.", replaces),
		"organisation":     text(chosen, "The organisation that owns it. Default: `default`."),
		"folder":           text(optional, "The parent folder in that organisation."),
		"skip_empty_check": boolean(optional, "Delete the project even if it has resources. They keep running and become inaccessible."),
	},
}

type project struct {
	common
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
	created, err := s.CreateProject(ctx, api.NewProject{Name: p.Name, Organisation: p.Organisation, Folder: p.Folder})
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
	return nil
}

func (p *project) update(ctx context.Context, s *session, old *project) (err error) {
	if differs(p.Organisation, old.Organisation) || differs(p.Folder, old.Folder) {
		_, err = s.MoveProject(ctx, p.Name, api.ProjectMove{Organisation: p.Organisation, Folder: p.Folder})
	}
	return err
}

// delete checks what `hearth project delete` checks: Aegis does not know the resources of other services.
func (p *project) delete(ctx context.Context, s *session) error {
	if !value(p.SkipEmptyCheck) {
		left, err := p.contents(ctx, s)
		if err != nil {
			return fmt.Errorf("cannot check that the project is empty (`skip_empty_check` skips this): %v", err)
		}
		if left != nil {
			return fmt.Errorf("the project %q still has %s; delete them first", p.Name, strings.Join(left, ", "))
		}
	}
	return s.DeleteProject(ctx, p.Name)
}

// contents returns the kinds of resources that the project has.
func (p *project) contents(ctx context.Context, s *session) ([]string, error) {
	vms, vmsError := s.ListVms(ctx, p.Name, "")
	volumes, volumesError := s.ListVolumes(ctx, p.Name, "")
	networks, networksError := s.ListNetworks(ctx, p.Name)
	schedules, schedulesError := s.ListBackupSchedules(ctx, p.Name)
	images, imagesError := s.AllImages(ctx, p.Name)
	zones, zonesError := s.AllZones(ctx)
	databases, databasesError := s.AllDatabases(ctx)
	addresses, addressesError := s.ListFloatingIps(ctx, p.Name)
	balancers, balancersError := s.ListLoadBalancers(ctx, p.Name)
	err := cmp.Or(vmsError, volumesError, networksError, schedulesError, imagesError, zonesError, databasesError,
		addressesError, balancersError)
	if err != nil {
		return nil, err
	}
	has := map[string]bool{
		"VMs":              len(vms.Items) > 0,
		"volumes":          len(volumes.Items) > 0,
		"networks":         len(networks.Items) > 0,
		"floating IPs":     len(addresses.Items) > 0,
		"load balancers":   len(balancers.Items) > 0,
		"backup schedules": len(schedules.Items) > 0,
		"images":           slices.ContainsFunc(images, func(image api.ProjectImage) bool { return !image.Public }),
		"DNS zones":        slices.ContainsFunc(zones, func(zone api.Zone) bool { return value(zone.Project) == p.Name && zone.Primary != nil }),
		"databases":        slices.ContainsFunc(databases, func(database api.DatabaseView) bool { return value(database.Project) == p.Name }),
	}
	maps.DeleteFunc(has, func(_ string, some bool) bool { return !some })
	return slices.Sorted(maps.Keys(has)), nil
}
