package provider

// What a plan leaves for its apply, which runs in another process. The private state of a resource cannot carry it, because
// that is fixed before the later resources are planned. It has only the ID of the plan.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"hearth.internal/sdk/api"
	"hearth/terraform/internal/invocation"
)

const recordLifetime = 30 * 24 * time.Hour

// A record has the conditions under which an apply may delete. Most plans have none, and leave no file.
type record struct {
	// A change that is refused even after all others.
	Refusal string `json:"refusal,omitempty"`
	// What a replacement has to delete, and no VM may still use.
	Containers []container `json:"containers,omitempty"`
	// The VMs and NICs that the plan destroys, as `ID` and `ID/INDEX`.
	Destroyed []string `json:"destroyed,omitempty"`
}

type container struct {
	Kind    string `json:"kind"`
	Project string `json:"project"`
	Name    string `json:"name"`
}

func (r *record) noteDeletions(p *plan, deletions []*intent) {
	var destroyed []string
	for _, i := range deletions {
		state := fields(i.before.raw)
		// Terraform creates a replacement only after it has deleted what the old resource used.
		isHeldUp := func(other *intent) bool {
			isSame := func() bool { return other.kind == i.kind && other.id() == i.id() }
			return other.action == replacing && (isSame() || slices.ContainsFunc(other.before.uses, func(u use) bool { return u.names(i.before.keys) }))
		}
		switch i.kind {
		case "vm":
			destroyed = append(destroyed, i.id())
		case "vm_nic":
			destroyed = append(destroyed, fmt.Sprintf("%s/%d", textIn(state, "vm_id"), numberIn(state, "index")))
		case "network", "bridged_network", "placement_group", "volume", "project":
			if !isTrue(state["skip_empty_check"]) && slices.ContainsFunc(p.intents, isHeldUp) {
				r.Containers = append(r.Containers, container{i.kind, textIn(state, "project"), textIn(state, "name")})
			}
		}
	}
	if len(r.Containers) > 0 {
		r.Destroyed = destroyed
	}
}

func recordPath(planID string) string {
	return filepath.Join(invocation.DataDir(), "hearth-plans", filepath.Base(planID)+".json")
}

func (r *record) save(planID string) error {
	path := recordPath(planID)
	directory := filepath.Dir(path)
	files, _ := os.ReadDir(directory)
	for _, file := range files {
		if info, err := file.Info(); err == nil && time.Since(info.ModTime()) > recordLifetime {
			_ = os.Remove(filepath.Join(directory, file.Name()))
		}
	}
	if r.Refusal == "" && len(r.Containers) == 0 {
		return os.RemoveAll(path)
	}
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return err
	}
	encoded, _ := json.Marshal(r)
	return os.WriteFile(path, encoded, 0o644)
}

// checkRecord decides once, before the first deletion, for all deletions of an apply.
func (s *session) checkRecord(ctx context.Context, planID string) error {
	if planID == "" || s.planChecks != "error" {
		return nil
	}
	s.apply.checked.Do(func() {
		var r record
		encoded, err := os.ReadFile(recordPath(planID))
		if errors.Is(err, fs.ErrNotExist) {
			return
		} else if err == nil {
			err = json.Unmarshal(encoded, &r)
		}
		if err != nil {
			err = fmt.Errorf("cannot read %s: %w", recordPath(planID), err)
		} else {
			err = r.check(ctx, s)
		}
		if err != nil {
			s.apply.refusal.Store(&err)
		}
	})
	return value(s.apply.refusal.Load())
}

func (r *record) check(ctx context.Context, s *session) error {
	for _, c := range r.Containers {
		users, err := c.usersExcept(ctx, s, r.Destroyed)
		if err != nil {
			return fmt.Errorf("cannot list the VMs of hearth_%s %s: %w", c.Kind, c.Name, err)
		}
		if len(users) > 0 {
			return fmt.Errorf("hearth_%s %s is used by VMs that this plan does not destroy: %s", c.Kind, c.Name, strings.Join(users, ", "))
		}
	}
	if r.Refusal != "" {
		return errors.New(r.Refusal)
	}
	return nil
}

func (c container) usersExcept(ctx context.Context, s *session, destroyed []string) (users []string, err error) {
	projects := []string{c.Project}
	switch c.Kind {
	case "project":
		projects = []string{c.Name}
	case "bridged_network":
		all, err := s.AllProjects(ctx)
		if err != nil {
			return nil, err
		}
		projects = convert(all, func(p api.PageProjectViewItems) string { return p.Name })
	}
	for _, project := range projects {
		err := s.eachVm(ctx, project, func(vm *api.Vm) error {
			if !slices.Contains(destroyed, vm.ID) && c.isUsedBy(vm, destroyed) {
				users = append(users, project+"/"+vm.Name)
			}
			return nil
		})
		// Credentials that cannot list a project's VMs manage none of them.
		if err != nil && !api.IsNotFound(err) && api.Kind(err) != "permission_denied" {
			return nil, err
		}
	}
	return users, nil
}

func (c container) isUsedBy(vm *api.Vm, destroyed []string) bool {
	switch c.Kind {
	case "project":
		return true
	case "placement_group":
		return slices.Contains(vm.Groups, c.Name)
	case "volume":
		return value(vm.BootVolume) == c.Name
	}
	for _, nic := range vm.Nics {
		if value(nic.Network) == c.Name && !slices.Contains(destroyed, fmt.Sprintf("%s/%d", vm.ID, nic.Index)) {
			return true
		}
	}
	return value(vm.Network) == c.Name
}
