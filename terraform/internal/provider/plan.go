package provider

import (
	"cmp"
	"context"
	"errors"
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
	id      string
	intents []*intent
	saved   record
	// The pending changes that the review has accepted, in that order.
	resolved []*intent
	// The calls that wait for the lock. Only the last of them reviews the plan.
	queued atomic.Int64
	// It is made with `-refresh=false`.
	isUnrefreshed bool
	// After a failure of the server, the rest of the plan is not checked.
	isUnchecked bool
	// A *stateEntry for each resource that has been refreshed, by the key of its ID.
	refreshed sync.Map
	// The VMs that this apply has created, by key.
	created sync.Map
	// Terraform plans each change again just before it applies it. The checks are over by then.
	isApplying atomic.Bool
}

type stateEntry struct {
	kind         string
	planDeletion func(context.Context, *session) *intent
	// The result of planDeletion, once it was needed.
	deletion *intent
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
	// The ID of another resource that has its name.
	holder string
	// It is planned as new, and checked as the replacement of the holder: that may be tainted, or in a block that was renamed.
	takesOver bool
	// Its requests, and the changes that they rely on.
	steps []api.Step
	needs []*intent
	// The steps are exactly what the apply will send.
	isExact   bool
	metOutage bool
	// For the review: a refusal that the rest of the plan may resolve, and the dry runs of the change and of its deletion.
	refusal    error
	pending    *pending
	removal    *removal
	retry      func(ctx context.Context, earlier []api.Step) ([]api.Step, error)
	tryRemoval func(context.Context) *removal
}

// isNew tells whether Terraform has planned it without a state.
func (i *intent) isNew() bool { return i.action == creating || i.takesOver }

func (i *intent) postpone(refusal error) { i.refusal, i.pending = refusal, &pending{refusal: refusal} }

// giveUpTakeover makes it a plain creation again.
func (i *intent) giveUpTakeover() {
	i.action, i.takesOver, i.before, i.steps, i.isExact = creating, false, version{}, nil, false
}

// intentOf returns the plan of a resource in the state, if it has one yet.
func (p *plan) intentOf(kind, id string) *intent {
	return value(first(p.intents, func(i *intent) bool { return i.kind == kind && !i.isNew() && i.id() == id }))
}

// seemsTainted tells whether an intent takes over a resource that is in the state and has no plan of its own.
func (p *plan) seemsTainted(i *intent) bool {
	return i.takesOver && p.isInState(i.kind, i.holder) && p.intentOf(i.kind, i.holder) == nil
}

// keepBlock notes that a resource still has its own block, so that no other takes it over.
func (p *plan) keepBlock(kept *intent) {
	for _, i := range p.intents {
		if i.takesOver && i.kind == kept.kind && i.holder == kept.id() {
			i.giveUpTakeover()
			i.postpone(errExists)
		}
	}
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
func (p *plan) conflict(i *intent) (warning error) {
	for _, other := range p.intents {
		for _, err := range []error{p.conflictWith(i, other), p.conflictWith(other, i)} {
			if err != nil && !errors.As(err, new(doubt)) {
				return err
			}
			warning = cmp.Or(warning, err)
		}
	}
	return warning
}

// hasNameOf tells whether both would have the same name after the apply.
func (i *intent) hasNameOf(other *intent) bool {
	if i.kind != other.kind || (i.holder == "" && i.pending == nil) {
		return false
	}
	if other.action == keeping || other.action == updating {
		if other.id() == i.holder && slices.Equal(other.before.keys, other.after.keys) {
			return true
		}
	}
	// Records of different zones or types share names.
	return i.kind != "dns_record" && slices.ContainsFunc(i.after.keys, func(k key) bool { return slices.Contains(other.after.keys, k) })
}

func (p *plan) conflictWith(i, other *intent) error {
	if i.hasNameOf(other) {
		return fmt.Errorf("%s already exists in another block of the configuration; choose another name", i)
	}
	if i.takesOver && other.action == deleting && i.kind == other.kind && i.holder == other.id() {
		return doubt{fmt.Errorf("%s is destroyed and created again, because its block was renamed; to keep it, add a `moved` block", i)}
	}
	for _, u := range i.after.uses {
		if u.attribute == "security_group" && u.names(other.after.keys) && hasExclusiveRules(other.after.raw) {
			return fmt.Errorf("%s would remove the rule of a hearth_security_group_rule; set its `exclusive_rules` to false", other)
		}
		if u.attribute == "security_group" && i.action != keeping && u.names(other.after.keys) && isIneffective(i.after.raw, other.after.raw) {
			return doubt{fmt.Errorf("%s allows all egress despite this rule; set its `closed_egress`", other)}
		}
		if !other.destroys() || other.takesOver || !u.names(other.before.keys) {
			continue
		}
		isNew := i.action == replacing || !slices.Contains(i.before.uses, u)
		isReplaced := u.names(other.after.keys) || slices.ContainsFunc(p.intents, func(next *intent) bool { return u.names(next.after.keys) })
		if (u.bond == dependent && !isNew) || (isNew && !isReplaced) {
			return fmt.Errorf("%s is destroyed, but the `%s` of %s still names it; remove the reference, refer to the `id` to replace both, "+
				"or add a `moved` block if its block was renamed", other, u.attribute, i)
		}
	}
	return nil
}
