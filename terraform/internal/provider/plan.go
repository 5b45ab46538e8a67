package provider

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"hearth.internal/sdk/api"
)

// How many of the latest unrelated changes a dry run includes, for the quota, capacity, names and addresses that they take.
const maxUnrelated = 32

// A plan collects what Terraform plans for one resource after the other, each after those that it depends on.
type plan struct {
	sync.Mutex
	intents []*intent
	// After a failure of the server, the rest of the plan is not checked.
	isUnchecked bool
	// The resources in the state, by the key of their ID.
	refreshed sync.Map
	// The VMs that this apply has created, by key.
	created sync.Map
	// Terraform plans each change again just before it applies it. The checks are over by then.
	isApplying atomic.Bool
}

// A key is one way to refer to a resource. IDs, and names that are unique in the cluster, have no project.
type key struct{ kind, project, name string }

func keyOf(kind, project, name string) key {
	switch kind {
	case "bridged_network":
		return key{"network", "", name}
	case "dns_zone":
		return key{kind, "", plainDomain(name)}
	case "image":
		name = imageLabel(name)
	}
	return key{kind, project, name}
}

// A use is one value of a reference.
type use struct {
	reference
	attribute, project, text string
}

func (u use) names(keys []key) bool {
	return slices.Contains(keys, keyOf(u.kind, "", u.text)) || slices.Contains(keys, keyOf(u.kind, u.project, u.text))
}

// A version is a resource before or after its change.
type version struct {
	raw  tftypes.Value
	keys []key
	uses []use
}

type action int

const (
	keeping action = iota
	updating
	creating
	replacing
	deleting
)

// An intent is the plan of one resource.
type intent struct {
	kind          string
	action        action
	before, after version
	// Identifies it in the private state, which Terraform passes on when it plans the second half of a replacement.
	token string
	// Terraform plans a tainted resource like a new one. This one has the name of a resource in the state.
	seemsTainted bool
	// Its requests, and the changes that they rely on.
	steps []api.Step
	needs []*intent
	// The steps are exactly what the apply will send.
	isExact   bool
	metOutage bool
}

func (i *intent) destroys() bool {
	if i.action != replacing && i.action != deleting {
		return false
	}
	return i.kind != "security_group" || textIn(fields(i.before.raw), "name") != defaultSecurityGroup
}

func (i *intent) id() string { return textIn(fields(i.before.raw), "id") }

func (i *intent) String() string {
	name := cmp.Or(textIn(fields(i.before.raw), "name"), textIn(fields(i.after.raw), "name"), i.id())
	if planned := textIn(fields(i.after.raw), "name"); planned != "" && planned != name {
		name += " (renamed to " + planned + ")"
	}
	return strings.TrimSpace("hearth_" + i.kind + " " + name)
}

// affects tells whether it changes the resource that is used.
func (i *intent) affects(u use) bool {
	if i.action == keeping || i.action == deleting || (i.kind == "project" && i.action == updating) {
		return false
	}
	if u.project == "" {
		// The project of a new DNS record is not known.
		u.project = value(first(i.after.keys, func(k key) bool { return k.project != "" })).project
	}
	isPartOfVm := i.kind == "vm_nic" || i.kind == "vm_replication"
	isSameVm := func(own use) bool { return own.kind == "vm" && u.kind == "vm" && own.text == u.text }
	return u.names(i.before.keys) || u.names(i.after.keys) || (isPartOfVm && slices.ContainsFunc(i.after.uses, isSameVm))
}

// take removes the first half of a replacement.
func (p *plan) take(token string) *intent {
	found := value(first(p.intents, func(i *intent) bool { return token != "" && i.token == token }))
	p.intents = slices.DeleteFunc(p.intents, func(i *intent) bool { return i == found })
	return found
}

// replacementOf returns the replacement of the used resource by one that the reference names as well.
func (p *plan) replacementOf(u use) *intent {
	return value(first(p.intents, func(i *intent) bool { return i.action == replacing && u.names(i.before.keys) && u.names(i.after.keys) }))
}

// link finds the changes that an intent relies on. It returns the attributes that name what its dry run would not see.
func (p *plan) link(i *intent) (unknown []string) {
	for _, other := range p.intents {
		if slices.ContainsFunc(i.before.uses, other.affects) || slices.ContainsFunc(i.after.uses, other.affects) {
			i.needs = append(i.needs, other)
		}
		isOtherService := strings.HasPrefix(i.kind, "dns_") != strings.HasPrefix(other.kind, "dns_")
		for _, u := range i.after.uses {
			if (!other.isExact || isOtherService) && other.affects(u) {
				unknown = append(unknown, u.attribute)
			}
		}
	}
	return unknown
}

// mayLackChange tells whether a change that could not be tried may be what an intent needs, though it does not name it.
func (p *plan) mayLackChange(i *intent) bool {
	kinds := map[string][]string{
		"floating_ip": {"vm_nic", "ip_pool", "quota"}, "load_balancer": {"ip_pool", "quota"}, "port_forward": {"vm_nic"},
		"volume_attachment": {"vm_replication"}, "vm": {"quota"}, "volume": {"quota"},
	}[i.kind]
	return slices.ContainsFunc(p.intents, func(other *intent) bool {
		return slices.Contains(kinds, other.kind) && other.action != keeping && other.action != deleting && !other.isExact
	})
}

// stepsBefore returns the requests that precede an intent's own in its dry run.
func (p *plan) stepsBefore(i *intent) (steps []api.Step) {
	included, unrelated := map[*intent]bool{}, 0
	include := func(i *intent) {
		included[i] = true
		for _, needed := range i.needs {
			included[needed] = true
		}
	}
	include(i)
	for _, other := range slices.Backward(p.intents) {
		// Quotas and the default pool apply without a reference.
		if included[other] || other.kind == "quota" || other.kind == "ip_pool" {
			include(other)
		} else if len(other.steps) > 0 && unrelated < maxUnrelated {
			include(other)
			unrelated++
		}
	}
	for _, other := range p.intents {
		if included[other] {
			steps = append(steps, other.steps...)
		}
	}
	return steps
}

// conflict compares an intent with the others in both directions, because unrelated resources are planned in any order.
func (p *plan) conflict(i *intent) error {
	for _, other := range p.intents {
		if err := cmp.Or(i.conflict(other), other.conflict(i)); err != nil {
			return err
		}
	}
	return nil
}

func (i *intent) conflict(other *intent) error {
	if i.seemsTainted && i.kind == other.kind && i.id() == other.id() {
		return fmt.Errorf("%s already exists at another address in the state; add a `moved` block, or choose another name", i)
	}
	for _, u := range i.after.uses {
		if u.attribute == "security_group" && u.names(other.after.keys) && hasExclusiveRules(other.after.raw) {
			return fmt.Errorf("%s would remove the rule of a hearth_security_group_rule; set its `exclusive_rules` to false", other)
		}
		if u.attribute == "security_group" && i.action != keeping && u.names(other.after.keys) && isIneffective(i.after.raw, other.after.raw) {
			return doubt{fmt.Errorf("%s allows all egress despite this rule; set its `closed_egress`", other)}
		}
		if !other.destroys() || other.seemsTainted || !u.names(other.before.keys) {
			continue
		}
		isNew := i.action == replacing || !slices.Contains(i.before.uses, u)
		isReplaced := u.names(other.after.keys)
		if (u.bond == dependent && !isNew) || (isNew && !isReplaced) {
			return fmt.Errorf("%s is destroyed, but the `%s` of %s still names it; remove the reference, or refer to the `id` to replace both", other, u.attribute, i)
		}
	}
	return nil
}

func (p *plan) renames(kind, id string) bool {
	return slices.ContainsFunc(p.intents, func(i *intent) bool {
		return i.kind == kind && i.action == updating && i.id() == id && !slices.Equal(i.before.keys, i.after.keys)
	})
}
