package provider

import (
	"context"
	"fmt"

	"hearth.internal/sdk/api"
)

var databases = &kind[database, *database]{
	name: "database", description: "A FlareDB database.", lookup: []string{"name"},
	attributes: attributes{
		"name":           label("Name, unique in the cluster."),
		"project":        text(chosen, "The project whose roles control access. Default: the provider's."),
		"quota_size":     byteSize(optional, "Size quota."),
		"quota_rps":      number(optional, "Quota in requests per second."),
		"gc_life_time_s": number(optional, "Seconds for which overwritten versions stay readable."),
		"labels":         labelsAttribute,
		"endpoints":      textList(readOnly, "`host:port` of the placement drivers, for TiKV clients with API V2.", stable),
	},
}

// Its ID is that of its keyspace, which is never reused.
type database struct {
	common
	labelled
	Name        string   `tfsdk:"name"`
	Project     *string  `tfsdk:"project"`
	QuotaSize   *string  `tfsdk:"quota_size"`
	QuotaRPS    *int64   `tfsdk:"quota_rps"`
	GCLifeTimeS *int64   `tfsdk:"gc_life_time_s"`
	Endpoints   []string `tfsdk:"endpoints"`
}

func (d *database) locate(id string) error {
	d.Name = id
	return nil
}

func (d *database) create(ctx context.Context, s *session) error {
	created, err := s.CreateDatabase(ctx, api.DatabaseCreate{
		Name: d.Name, Project: ptr(s.project(&d.Project)), QuotaBytes: toBytes(d.QuotaSize), QuotaRPS: d.QuotaRPS, GCLifeTimeS: d.GCLifeTimeS,
		Labels: d.Labels,
	})
	if err != nil {
		return err
	}
	d.ID = ptr(fmt.Sprint(created.Database.Keyspace))
	return s.Poll(ctx, func() (string, error) {
		found, err := s.GetDatabase(ctx, d.Name)
		if err == nil && found.Database.State == "making" {
			return "the database is not ready; `hearth db status` shows the stores", nil
		}
		return "", err
	})
}

func (d *database) read(ctx context.Context, s *session) error {
	found, err := s.GetDatabase(ctx, d.Name)
	if err != nil {
		return err
	}
	view, id := found.Database, fmt.Sprint(found.Database.Keyspace)
	if d.ID != nil && *d.ID != id {
		return api.NotFound("the database %q has been deleted and created again", d.Name)
	}
	d.ID, d.Project, d.QuotaSize, d.QuotaRPS = &id, view.Project, fromBytes(view.QuotaBytes), view.QuotaRPS
	d.GCLifeTimeS, d.Endpoints = found.GCLifeTimeS, found.PD
	d.readLabels(found.Labels)
	return nil
}

func (d *database) update(ctx context.Context, s *session, old *database) error {
	_, err := s.UpdateDatabase(ctx, d.Name, api.DatabaseUpdate{
		Project: changed(d.Project, old.Project), QuotaBytes: ptr(value(toBytes(d.QuotaSize))),
		QuotaRPS: ptr(value(d.QuotaRPS)), GCLifeTimeS: ptr(value(d.GCLifeTimeS)), Labels: d.labelPatch(old.labelled),
	})
	return err
}

func (d *database) delete(ctx context.Context, s *session) error {
	return s.DeleteDatabase(ctx, d.Name)
}
