package provider

// The review of a plan as a whole. Terraform plans unrelated resources in any order and does not say which is the last. So a
// refusal that another change may resolve is only a warning, and is tried again as the plan grows. What is still refused at the
// end is in the plan's record, and stops the apply from deleting anything.

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"hearth.internal/sdk/api"
)

// A pending change was refused, but may succeed with the rest of the plan.
type pending struct {
	// Nil once it is resolved.
	refusal error
	// What it was last tried after, and the requests that were then accepted.
	earlier, steps []api.Step
	isTried        bool
	// The deletions that it then relied on.
	assumed []*intent
	// How many accepted changes the plan had. A later one may take what this one needs.
	changes int
}

// A removal is the dry run of a deletion alone.
type removal struct {
	steps []api.Step
	err   error
}

// review brings the plan's record up to date.
func (p *plan) review(ctx context.Context, s *session) {
	var now record
	if deletions := p.deletions(ctx, s); len(deletions) > 0 {
		if refused, err := p.firstRefusal(ctx, deletions); err != nil {
			now.Refusal = fmt.Sprintf("The change of %s would fail: %v", refused, err)
		}
		if !p.mayHideTainted("vm") && !p.mayHideTainted("vm_nic") {
			now.noteDeletions(p, deletions)
		}
	}
	if reflect.DeepEqual(now, p.saved) {
		return
	}
	if err := now.save(p.id); err != nil {
		s.diagnostics.AddWarning("The apply will not be checked", "It may destroy resources and then fail.\n\n"+err.Error())
		return
	}
	p.saved = now
}

// mayHideTainted tells whether a new resource may replace a tainted one, which a provider never sees without a refresh.
func (p *plan) mayHideTainted(kind string) bool {
	return p.isUnrefreshed && slices.ContainsFunc(p.intents, func(i *intent) bool { return i.kind == kind && i.isNew() })
}

// deletions returns what the apply destroys, if the plan ends here.
func (p *plan) deletions(ctx context.Context, s *session) (all []*intent) {
	planned, hasNew := map[key]bool{}, map[string]bool{}
	for _, i := range p.intents {
		if i.isNew() {
			hasNew[i.kind] = true
			continue
		}
		planned[keyOf(i.kind, "", i.id())] = true
		if i.destroys() {
			all = append(all, i)
		}
	}
	// A tainted resource is refreshed, but only its successor is planned.
	p.refreshed.Range(func(id, entry any) bool {
		if found := entry.(*stateEntry); !planned[id.(key)] && hasNew[found.kind] {
			if found.deletion == nil {
				found.deletion = found.planDeletion(ctx, s)
			}
			all = append(all, found.deletion)
		}
		return true
	})
	return all
}

func (p *plan) firstRefusal(ctx context.Context, deletions []*intent) (*intent, error) {
	isWithdrawn := func(deletion *intent) bool { return !slices.Contains(deletions, deletion) }
	isOutdated := func(i *intent) bool {
		return i.pending.refusal != nil || i.pending.changes != p.changes() || !slices.Contains(p.intents, i) ||
			slices.ContainsFunc(i.pending.assumed, isWithdrawn)
	}
	if slices.ContainsFunc(p.resolved, isOutdated) {
		for _, i := range p.resolved {
			i.postpone(i.refusal)
		}
		p.resolved = nil
	}
	var open []*intent
	for _, i := range p.intents {
		if i.isNew() && p.isUnrefreshed {
			continue
		}
		isHolder := func(other *intent) bool { return other.kind == i.kind && other.id() == i.holder }
		if i.takesOver && !slices.ContainsFunc(deletions, isHolder) {
			return i, errExists
		}
		if i.pending != nil && i.pending.refusal != nil {
			open = append(open, i)
		}
	}
	// An update may free what another one needs. A creation frees nothing, so the first that is refused decides.
	for count := 0; count != len(open); {
		count = len(open)
		open = slices.DeleteFunc(open, func(i *intent) bool { return i.action == updating && p.resolves(ctx, i, deletions) })
	}
	for _, i := range open {
		if !p.resolves(ctx, i, deletions) {
			return i, i.pending.refusal
		}
	}
	return nil, nil
}

// stepsOfAll returns the requests of the accepted changes, of the other deletions, and of the changes that those have resolved.
func (p *plan) stepsOfAll(ctx context.Context, deletions []*intent) (steps []api.Step) {
	for _, i := range p.intents {
		steps = append(steps, i.steps...)
	}
	for _, i := range deletions {
		if len(i.steps) > 0 {
			continue
		}
		if i.removal == nil {
			i.removal = i.tryRemoval(ctx)
		}
		for _, step := range i.removal.steps {
			// The deletion of a network includes those of its VMs. A repeated one would hit a VM's successor.
			if !slices.ContainsFunc(steps, func(other api.Step) bool { return reflect.DeepEqual(other, step) }) {
				steps = append(steps, step)
			}
		}
	}
	for _, i := range p.resolved {
		steps = append(steps, i.pending.steps...)
	}
	for index := range steps {
		// A detach may follow the deletion of its VM.
		steps[index].Optional = true
	}
	return steps
}

// resolves tries a pending change after all others.
func (p *plan) resolves(ctx context.Context, i *intent, deletions []*intent) bool {
	earlier, err := p.stepsOfAll(ctx, deletions), i.pending.refusal
	var steps []api.Step
	if !i.pending.isTried || !reflect.DeepEqual(earlier, i.pending.earlier) {
		steps, err = i.retry(ctx, earlier)
	}
	i.pending = &pending{earlier: earlier, steps: steps, isTried: !isOutage(err), assumed: deletions, changes: p.changes()}
	isUnknown := p.isUnchecked || errors.Is(err, api.ErrNoDryRun) || errors.As(err, new(doubt))
	if err != nil && !isUnknown && !(isContention(err) && p.mayBeFreedUntried(i, deletions)) {
		i.pending.refusal = err
		return false
	}
	p.resolved = append(p.resolved, i)
	return true
}

// mayBeFreedUntried tells whether a change without a dry run may free what an intent needs. A replacement relies only on
// the one that has its name.
func (p *plan) mayBeFreedUntried(i *intent, deletions []*intent) bool {
	return slices.ContainsFunc(slices.Concat(p.intents, deletions), func(other *intent) bool {
		failure := value(other.removal).err
		isUntriedDeletion := errors.Is(failure, api.ErrNoDryRun) || errors.As(failure, new(doubt))
		isUntriedUpdate := other.action == updating && !other.isExact && other.steps == nil && other.pending == nil
		return (isUntriedDeletion || isUntriedUpdate) && other.kind == i.kind && (i.action != replacing || other.id() == i.holder)
	})
}

func (p *plan) changes() (count int) {
	for _, i := range p.intents {
		count += min(len(i.steps), 1)
	}
	return count
}
