package cloud

import (
	"context"
	"fmt"
	"sync"
	"time"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

const (
	// The controllers ask about every node every few seconds. This bounds the resulting requests.
	usualMaxAge = 20 * time.Second
	// For a node that has just joined, whose VM may be newer than the list.
	newNodeMaxAge = 2 * time.Second
)

// A vmCache holds the last list of the project's VMs, or the error that took its place.
type vmCache struct {
	session *hearth.Session

	mutex    sync.Mutex
	vms      []api.Vm
	err      error
	listedAt time.Time
}

// list returns a slice that the caller must not change.
func (c *vmCache) list(ctx context.Context, maxAge time.Duration) ([]api.Vm, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if time.Since(c.listedAt) < maxAge {
		return c.vms, c.err
	}
	c.vms, c.err = c.session.AllVms(ctx, c.session.Project)
	c.listedAt = time.Now()
	if c.err != nil {
		c.err = fmt.Errorf("cannot list the VMs of project `%s`: %w", c.session.Project, c.err)
	}
	return c.vms, c.err
}

// invalidate must follow every attempt to change a VM, because a request that fails may have taken effect.
func (c *vmCache) invalidate() {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.listedAt = time.Time{}
}
