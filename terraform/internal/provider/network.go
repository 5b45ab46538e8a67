package provider

import (
	"context"

	"hearth/terraform/internal/api"
)

var networks = &kind[network, *network]{
	name: "network", description: "A private network (VPC).", lookup: []string{"project", "name"},
	attributes: attributes{
		"project": projectAttribute,
		"name":    nameAttribute,
		"subnet":  text(required, "IPv4 subnet from /16 to /29.", replaces),
		"gateway": computed("Address of the gateway and DNS resolver.", stable),
	},
}

type network struct {
	inProject
	Subnet  string  `tfsdk:"subnet"`
	Gateway *string `tfsdk:"gateway"`
}

func (n *network) create(ctx context.Context, s *session) error {
	_, err := s.CreateNetwork(ctx, s.project(&n.Project), api.NetworkCreate{Name: n.Name, Subnet: n.Subnet})
	if err == nil {
		n.found()
	}
	return err
}

func (n *network) read(ctx context.Context, s *session) error {
	found, err := s.GetNetwork(ctx, s.project(&n.Project), n.Name)
	if err == nil {
		n.found()
		n.Subnet, n.Gateway = found.Subnet, &found.Gateway
	}
	return err
}

// Only `timeouts` changes in place.
func (*network) update(context.Context, *session, *network) error { return nil }

func (n *network) delete(ctx context.Context, s *session) error {
	return s.DeleteNetwork(ctx, *n.Project, n.Name)
}
