package provider

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/types"

	"hearth.internal/sdk/api"
)

// That of a newly signed zone.
const firstAlgorithm = "ecdsap256sha256"

var errKeysNotActive = errors.New("`dnssec_algorithm` can change only while all keys are active; " +
	"sign the zone without it, confirm the DS, and check with `hearth dns keys`")

// By their number in a DNSKEY record.
var dnssecAlgorithms = map[string]string{"8": "rsasha256", "10": "rsasha512", "13": "ecdsap256sha256", "14": "ecdsap384sha384", "15": "ed25519"}

func followsAlgorithm(c *change) {
	if !c.plan["dnssec_algorithm"].Equal(c.state["dnssec_algorithm"]) {
		c.new = types.ListUnknown(types.StringType)
	}
}

func (z *dnsZone) sign(ctx context.Context, s *session, old *dnsZone) (err error) {
	// Signing has no dry run, and no effect on those of records.
	if s.IsDryRun() {
		return z.checkRollover(ctx, s, old)
	}
	if z.DNSSEC && !old.DNSSEC {
		_, err = s.SignZone(ctx, *z.ID)
	}
	if err == nil && z.DNSSEC && z.Algorithm != nil {
		_, err = s.SetAlgorithm(ctx, *z.ID, api.SetAlgorithm{Algorithm: *z.Algorithm})
	}
	if old.DNSSEC && !z.DNSSEC {
		s.diagnostics.AddWarning("Zone "+z.Name+" stays signed for now",
			"It is unsigned after the DS records have been removed from the parent zone and that has been confirmed. See docs/guides/dns.md.")
		return s.UnsignZone(ctx, *z.ID)
	}
	return err
}

func (z *dnsZone) checkRollover(ctx context.Context, s *session, old *dnsZone) error {
	if !z.DNSSEC || z.Algorithm == nil || (!old.DNSSEC && *z.Algorithm == firstAlgorithm) {
		return nil
	}
	if !old.DNSSEC {
		return errKeysNotActive
	}
	signing, err := s.GetSigning(ctx, *old.ID)
	if err != nil || signing.AlgorithmRollover != nil {
		return err
	}
	if slices.ContainsFunc(signing.Keys, func(key api.SigningKey) bool { return key.Phase != "active" && algorithmOf(key) != *z.Algorithm }) {
		return errKeysNotActive
	}
	return nil
}

func algorithmOf(key api.SigningKey) string {
	return dnssecAlgorithms[itemAt(strings.Fields(key.Dnskey), 2)]
}
