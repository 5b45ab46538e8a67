package provider

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

// How long the nodes may take to set up a bridged network.
const bridgeSetup = time.Minute

var bridgedNetworks = &kind[bridgedNetwork, *bridgedNetwork]{
	name: "bridged_network", description: "A network that puts VMs on a LAN of the hosts.",
	attributes: attributes{
		"name":             text(required, "Name, unique in the cluster.", replaces),
		"bridge":           checked(text(optional, "An existing Linux bridge of the nodes."), stringvalidator.ExactlyOneOf(path.MatchRoot("uplink"))),
		"uplink":           text(optional, "An interface that each node puts into a new bridge."),
		"node_interfaces":  textMap(optional, "The name of the bridge or uplink on nodes where it differs, by node."),
		"vlan":             number(optional, "VLAN ID. Default: untagged."),
		"projects":         textSet(optional, "Projects that may use it."),
		"all_projects":     flag(false, "Offer it to every project."),
		"custom_macs":      flag(false, "Let projects choose their NICs' MAC addresses."),
		"static_ranges":    textSet(optional, "IPv4 or IPv6 addresses that projects may choose: `FIRST-LAST`, a CIDR block or one address."),
		"ipv6_prefixes":    textSet(optional, "The LAN's IPv6 prefixes. Default: filtered NICs carry no IPv6."),
		"trunk_vlans":      numberSet(optional, "VLAN IDs that trunk NICs may carry."),
		"trusted_projects": textSet(optional, "Projects that may have unfiltered and trunk NICs."),
		"addresses": schema.SingleNestedAttribute{
			Optional: true, Description: "Addresses that Hearth assigns. Default: the LAN's DHCP server assigns them.",
			Attributes: attributes{
				"subnet":      text(required, "The LAN's IPv4 subnet."),
				"range":       text(required, "`FIRST-LAST` address for VMs."),
				"gateway":     text(optional, "The LAN's router."),
				"dns_servers": textList(optional, "DNS servers for the guests."),
			},
		},
	},
}

type bridgedNetwork struct {
	common
	Name            string            `tfsdk:"name"`
	Bridge          *string           `tfsdk:"bridge"`
	Uplink          *string           `tfsdk:"uplink"`
	NodeInterfaces  map[string]string `tfsdk:"node_interfaces"`
	VLAN            *int64            `tfsdk:"vlan"`
	Projects        []string          `tfsdk:"projects"`
	AllProjects     bool              `tfsdk:"all_projects"`
	CustomMACs      bool              `tfsdk:"custom_macs"`
	Addresses       *bridgedAddresses `tfsdk:"addresses"`
	StaticRanges    []string          `tfsdk:"static_ranges"`
	IPv6Prefixes    []string          `tfsdk:"ipv6_prefixes"`
	TrunkVLANs      []int64           `tfsdk:"trunk_vlans"`
	TrustedProjects []string          `tfsdk:"trusted_projects"`
}

type bridgedAddresses struct {
	Subnet     string   `tfsdk:"subnet"`
	Range      string   `tfsdk:"range"`
	Gateway    *string  `tfsdk:"gateway"`
	DNSServers []string `tfsdk:"dns_servers"`
}

func (b *bridgedNetwork) locate(id string) error {
	b.Name = id
	return nil
}

func (b *bridgedNetwork) config(old *bridgedNetwork) api.BridgedNetworkConfig {
	grants := b.grants()
	// Older servers refuse the field.
	if reflect.DeepEqual(grants, old.grants()) {
		grants = nil
	}
	return api.BridgedNetworkConfig{
		Bridge: b.Bridge, Uplink: b.Uplink, NodeInterfaces: b.NodeInterfaces, Vlan: b.VLAN, Projects: b.Projects,
		AllProjects: &b.AllProjects, CustomMacs: &b.CustomMACs, Addresses: (*api.BridgedAddresses)(b.Addresses),
		Grants: grants,
	}
}

func (b *bridgedNetwork) grants() *api.BridgedGrants {
	return &api.BridgedGrants{
		StaticRanges: nonEmpty(b.StaticRanges), Ipv6Prefixes: nonEmpty(b.IPv6Prefixes),
		TrunkVlans: nonEmpty(b.TrunkVLANs), TrustedProjects: nonEmpty(b.TrustedProjects),
	}
}

func (b *bridgedNetwork) create(ctx context.Context, s *session) error {
	if _, err := s.CreateBridgedNetwork(ctx, api.BridgedNetworkCreate{Name: b.Name, Config: b.config(&bridgedNetwork{})}); err != nil {
		return err
	}
	b.ID = &b.Name
	return b.awaitNodes(ctx, s)
}

// awaitNodes waits for the nodes to set the network up, because VMs are placed only where it is ready.
func (b *bridgedNetwork) awaitNodes(ctx context.Context, s *session) error {
	if s.IsDryRun() {
		return api.ErrNoDryRun
	}
	deadline := time.Now().Add(bridgeSetup)
	return s.Poll(ctx, func() (string, error) {
		found, err := s.GetBridgedNetwork(ctx, b.Name)
		if err != nil {
			return "", err
		}
		isPending := func(node api.BridgedNetworkNode) bool { return node.State == "pending" }
		if slices.ContainsFunc(found.Nodes, isPending) && time.Now().Before(deadline) {
			return "the nodes are setting it up", nil
		}
		for _, node := range found.Nodes {
			if node.State != "ready" {
				summary := fmt.Sprintf("The bridged network %s is %s on %s", b.Name, node.State, node.Node)
				s.diagnostics.AddWarning(summary, value(node.Reason))
			}
		}
		return "", nil
	})
}

func (b *bridgedNetwork) read(ctx context.Context, s *session) error {
	found, err := s.GetBridgedNetwork(ctx, b.Name)
	if err != nil {
		return err
	}
	config, grants := found.Config, value(found.Grants)
	b.ID, b.Bridge, b.Uplink, b.VLAN = &found.Name, config.Bridge, config.Uplink, config.Vlan
	b.Projects, b.AllProjects, b.CustomMACs = nonEmpty(config.Projects), value(config.AllProjects), value(config.CustomMacs)
	b.NodeInterfaces, b.Addresses = nil, (*bridgedAddresses)(config.Addresses)
	b.StaticRanges, b.IPv6Prefixes = nonEmpty(grants.StaticRanges), nonEmpty(grants.Ipv6Prefixes)
	b.TrunkVLANs, b.TrustedProjects = nonEmpty(grants.TrunkVlans), nonEmpty(grants.TrustedProjects)
	if len(config.NodeInterfaces) > 0 {
		b.NodeInterfaces = config.NodeInterfaces
	}
	if b.Addresses != nil {
		b.Addresses.DNSServers = nonEmpty(b.Addresses.DNSServers)
	}
	return nil
}

func (b *bridgedNetwork) update(ctx context.Context, s *session, old *bridgedNetwork) error {
	if _, err := s.UpdateBridgedNetwork(ctx, b.Name, b.config(old)); err != nil {
		return err
	}
	return b.awaitNodes(ctx, s)
}

func (b *bridgedNetwork) delete(ctx context.Context, s *session) error {
	return s.DeleteBridgedNetwork(ctx, b.Name)
}
