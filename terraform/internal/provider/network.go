package provider

import (
	"context"

	"hearth.internal/sdk/api"
)

var networks = &kind[network, *network]{
	name: "network", description: "A private network (VPC).", lookup: []string{"project", "name"},
	derived: map[string][]string{"gateway": {"subnet"}, "ipv6_prefix": {"ipv6_subnet"}, "ipv6_gateway": {"ipv6_subnet"}},
	attributes: attributes{
		"project":          projectAttribute,
		"name":             nameAttribute,
		"subnet":           text(required, "IPv4 subnet from /16 to /29. While it has VMs, it can only be widened."),
		"ipv6_subnet":      text(optional, "A /64 within `fd00::/8`, or `auto` for a random one.", autoMatchesAny),
		"mtu":              number(optional, "The MTU that DHCP announces."),
		"secondary_ranges": textSet(optional, "Further IPv4 ranges that NICs take allowed addresses from."),
		"ipv6_prefix":      computed("The IPv6 subnet in use, also if it is `auto`.", stable),
		"ipv6_gateway":     computed("IPv6 address of the gateway.", stable),
		"labels":           labelsAttribute,
		"gateway":          computed("Address of the gateway and DNS resolver.", stable),
	},
}

// autoMatchesAny keeps a dual-stack network whose subnet is configured as `auto`, or as the one that was chosen for it.
func autoMatchesAny(c *change) {
	if planned, _ := textOf(c.new); planned == "auto" && !c.old.IsNull() {
		c.new = c.old
	}
	orID("ipv6_prefix")(c)
}

type network struct {
	namedInProject
	labelled
	Subnet          string   `tfsdk:"subnet"`
	IPv6Subnet      *string  `tfsdk:"ipv6_subnet"`
	MTU             *int64   `tfsdk:"mtu"`
	SecondaryRanges []string `tfsdk:"secondary_ranges"`
	IPv6Prefix      *string  `tfsdk:"ipv6_prefix"`
	IPv6Gateway     *string  `tfsdk:"ipv6_gateway"`
	Gateway         *string  `tfsdk:"gateway"`
}

func (n *network) create(ctx context.Context, s *session) error {
	_, err := s.CreateNetwork(ctx, s.project(&n.Project), api.NetworkCreate{
		Name: n.Name, Subnet: n.Subnet, Ipv6Subnet: n.IPv6Subnet, MTU: n.MTU, SecondaryRanges: n.SecondaryRanges, Labels: n.Labels,
	})
	if err == nil {
		n.found()
	}
	return err
}

func (n *network) read(ctx context.Context, s *session) error {
	found, err := s.GetNetwork(ctx, s.project(&n.Project), n.Name)
	if err == nil && value(found.DeleteWhenUnused) {
		return api.NotFound("the network %q is being deleted", n.Name)
	}
	if err == nil {
		n.found()
		n.readLabels(found.Labels)
		n.Subnet, n.Gateway, n.MTU, n.SecondaryRanges = found.Subnet, &found.Gateway, found.MTU, nonEmpty(found.SecondaryRanges)
		n.IPv6Subnet, n.IPv6Prefix, n.IPv6Gateway = found.Ipv6Subnet, found.Ipv6Subnet, found.Ipv6Gateway
	}
	return err
}

func (n *network) update(ctx context.Context, s *session, old *network) error {
	_, err := s.UpdateNetwork(ctx, *n.Project, n.Name, api.NetworkUpdate{
		MTU: ptr(value(n.MTU)), SecondaryRanges: orEmpty(n.SecondaryRanges), Labels: n.labelPatch(old.labelled),
		Subnet: changed(&n.Subnet, &old.Subnet), Ipv6Subnet: changed(ptr(value(n.IPv6Subnet)), ptr(value(old.IPv6Subnet))),
	})
	return err
}

func (n *network) delete(ctx context.Context, s *session) error {
	return s.deleteWhenUnused("Network "+n.Name, "It stays until no VM is in it, and is deleted then.", func(query ...api.Param) error {
		return s.DeleteNetworkWith(ctx, *n.Project, n.Name, query...)
	})
}
