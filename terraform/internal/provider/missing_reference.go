package provider

import (
	"context"
	"net/netip"
	"slices"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// namesMissingResource tells whether a resource refers to one that does not exist. The API calls such a request invalid, but
// the same plan may create what is missing.
func (s *session) namesMissingResource(ctx context.Context, kind string, raw tftypes.Value) (isMissing bool) {
	project := textIn(fields(raw), "project")
	if project == "" {
		project = s.defaultProject
	}
	mapReferences(kind, raw, func(_ string, to reference, text string) string {
		isMissing = isMissing || api.IsNotFound(s.lookUp(ctx, to.kind, project, text))
		return text
	})
	return isMissing
}

// lookUp returns the error of reading a resource.
func (s *session) lookUp(ctx context.Context, kind, project, reference string) error {
	name, err := s.nameOf(ctx, kind, project, reference)
	if err != nil {
		return err
	}
	switch kind {
	case "project":
		_, err = s.GetProject(ctx, name)
	case "vm":
		_, err = s.GetVM(ctx, project, name)
	case "volume":
		_, err = s.GetVolume(ctx, project, name)
	case "image":
		_, err = s.findImage(ctx, project, name)
	case "network":
		if _, err = s.GetNetwork(ctx, project, name); api.IsNotFound(err) {
			_, err = s.GetBridgedNetwork(ctx, name)
		}
	case "security_group":
		if !isAddressPeer(name) {
			_, err = s.GetSecurityGroup(ctx, project, name)
		}
	case "placement_group":
		_, err = s.GetPlacementGroup(ctx, project, name)
	case "floating_ip":
		_, err = s.GetFloatingIP(ctx, project, name)
	case "ip_pool":
		_, err = s.GetIPPool(ctx, name)
	case "device_mapping":
		_, err = s.GetDeviceMapping(ctx, name)
	case "database":
		_, err = s.GetDatabase(ctx, name)
	case "dns_zone":
		_, err = s.GetZone(ctx, name)
	}
	return err
}

// isAddressPeer tells whether the peer of a rule is no security group.
func isAddressPeer(peer string) bool {
	_, prefixError := netip.ParsePrefix(peer)
	_, addressError := netip.ParseAddr(peer)
	return prefixError == nil || addressError == nil || slices.Contains([]string{"outside", "anyone"}, peer)
}
