package provider

import (
	"context"

	"hearth.internal/sdk/api"
)

var ipPools = &kind[ipPool, *ipPool]{
	name: "ip_pool", description: "External addresses for floating IPs and load balancers.",
	attributes: attributes{
		"name":         text(required, "Name, unique in the cluster.", replaces),
		"ranges":       textSet(required, "Address ranges: `FIRST-LAST`, a CIDR block or one address."),
		"projects":     textSet(optional, "Projects that may allocate from it."),
		"all_projects": flag(false, "Let every project allocate from it."),
		"default":      flag(false, "Use it when a request names no pool."),
		"interface":    text(optional, "The nodes' interface on which its addresses are announced."),
		"node":         text(optional, "The node whose own address is its only one, for port forwards.", replaces),
		"ports":        textSet(optional, "With `node`, the ports that projects may forward: `PORT` or `FIRST-LAST`."),
	},
}

type ipPool struct {
	common
	Name        string   `tfsdk:"name"`
	Ranges      []string `tfsdk:"ranges"`
	Projects    []string `tfsdk:"projects"`
	AllProjects bool     `tfsdk:"all_projects"`
	Default     bool     `tfsdk:"default"`
	Interface   *string  `tfsdk:"interface"`
	Node        *string  `tfsdk:"node"`
	Ports       []string `tfsdk:"ports"`
}

func (p *ipPool) locate(id string) error {
	p.Name = id
	return nil
}

func (p *ipPool) create(ctx context.Context, s *session) error {
	_, err := s.CreateIPPool(ctx, api.IpPoolCreate{
		Name: p.Name, Ranges: p.Ranges, Projects: p.Projects, AllProjects: &p.AllProjects, Default: &p.Default, Interface: p.Interface,
		Node: p.Node, Ports: nonEmpty(p.Ports),
	})
	if err == nil {
		p.ID = &p.Name
	}
	return err
}

func (p *ipPool) read(ctx context.Context, s *session) error {
	found, err := s.GetIPPool(ctx, p.Name)
	if err == nil {
		p.ID, p.Ranges, p.Projects = &found.Name, found.Ranges, nonEmpty(found.Projects)
		p.AllProjects, p.Default, p.Interface = found.AllProjects, found.Default, found.Interface
		p.Node, p.Ports = found.Node, nonEmpty(found.Ports)
	}
	return err
}

func (p *ipPool) update(ctx context.Context, s *session, _ *ipPool) error {
	_, err := s.UpdateIPPool(ctx, p.Name, api.IpPoolUpdate{
		Ranges: p.Ranges, Projects: orEmpty(p.Projects), AllProjects: &p.AllProjects, Default: &p.Default, Interface: ptr(value(p.Interface)),
		Ports: nonEmpty(p.Ports),
	})
	return err
}

func (p *ipPool) delete(ctx context.Context, s *session) error { return s.DeleteIPPool(ctx, p.Name) }
