package api

import (
	"context"
	"strings"
)

const maxPageSize = 1000

// all collects the pages of a list.
func all[Page, Item any](fetch func(token Param) (*Page, error), split func(*Page) ([]Item, *string)) ([]Item, error) {
	var items []Item
	for token := ""; ; {
		page, err := fetch(WithPageToken(token))
		if err != nil {
			return nil, err
		}
		more, next := split(page)
		items = append(items, more...)
		if next == nil {
			return items, nil
		}
		token = *next
	}
}

// AllProjects returns the projects that the caller can access.
func (c *Client) AllProjects(ctx context.Context) ([]PageProjectViewItems, error) {
	return all(func(token Param) (*PageProjectView, error) { return c.ListProjects(ctx, token) },
		func(page *PageProjectView) ([]PageProjectViewItems, *string) { return page.Items, page.NextPageToken })
}

// AllBindings returns the role bindings on a scope.
func (c *Client) AllBindings(ctx context.Context, scope string) ([]PageBindingViewItems, error) {
	return all(func(token Param) (*PageBindingView, error) { return c.ListBindings(ctx, WithOn(scope), token) },
		func(page *PageBindingView) ([]PageBindingViewItems, *string) { return page.Items, page.NextPageToken })
}

// AllServiceAccounts returns a project's service accounts.
func (c *Client) AllServiceAccounts(ctx context.Context, project string) ([]PageServiceAccountViewItems, error) {
	return all(func(token Param) (*PageServiceAccountView, error) { return c.ListServiceAccounts(ctx, project, token) },
		func(page *PageServiceAccountView) ([]PageServiceAccountViewItems, *string) {
			return page.Items, page.NextPageToken
		})
}

// AllImages returns a project's images, then the public ones.
func (c *Client) AllImages(ctx context.Context, project string) ([]ProjectImage, error) {
	return all(func(token Param) (*ProjectImageList, error) { return c.ListProjectImages(ctx, project, token) },
		func(page *ProjectImageList) ([]ProjectImage, *string) { return page.Items, page.NextPageToken })
}

// AllCatalogImages returns the images of the catalog.
func (c *Client) AllCatalogImages(ctx context.Context) ([]CatalogImage, error) {
	return all(func(token Param) (*CatalogImageList, error) { return c.ListCatalogImages(ctx, token) },
		func(page *CatalogImageList) ([]CatalogImage, *string) { return page.Items, page.NextPageToken })
}

// AllVms returns a project's VMs.
func (c *Client) AllVms(ctx context.Context, project string) ([]Vm, error) {
	return all(func(token Param) (*VmList, error) { return c.ListVms(ctx, project, WithLimit(maxPageSize), token) },
		func(page *VmList) ([]Vm, *string) { return page.Items, page.NextPageToken })
}

// SelectVms returns a project's VMs whose labels match a selector, such as `env=prod`. A server up to release 42771329
// returns all of them.
func (c *Client) SelectVms(ctx context.Context, project, selector string) ([]Vm, error) {
	return all(func(token Param) (*VmList, error) { return c.ListVms(ctx, project, WithLabelSelector(selector), token) },
		func(page *VmList) ([]Vm, *string) { return page.Items, page.NextPageToken })
}

// AllVolumes returns a project's volumes.
func (c *Client) AllVolumes(ctx context.Context, project string) ([]Volume, error) {
	return all(func(token Param) (*VolumeList, error) { return c.ListVolumes(ctx, project, token) },
		func(page *VolumeList) ([]Volume, *string) { return page.Items, page.NextPageToken })
}

// AllDatabases returns the databases that the caller can see.
func (c *Client) AllDatabases(ctx context.Context) ([]DatabaseView, error) {
	return all(func(token Param) (*DatabaseList, error) { return c.ListDatabases(ctx, token) },
		func(page *DatabaseList) ([]DatabaseView, *string) { return page.Items, page.NextPageToken })
}

// AllFloatingIPs returns a project's floating IPs.
func (c *Client) AllFloatingIPs(ctx context.Context, project string) ([]FloatingIp, error) {
	return all(func(token Param) (*FloatingIpList, error) { return c.ListFloatingIps(ctx, project, token) },
		func(page *FloatingIpList) ([]FloatingIp, *string) { return page.Items, page.NextPageToken })
}

// AllLoadBalancers returns a project's load balancers.
func (c *Client) AllLoadBalancers(ctx context.Context, project string) ([]LoadBalancer, error) {
	return all(func(token Param) (*LoadBalancerList, error) { return c.ListLoadBalancers(ctx, project, token) },
		func(page *LoadBalancerList) ([]LoadBalancer, *string) { return page.Items, page.NextPageToken })
}

// OpenVolumeOperations returns the queued and running operations of these kinds on the volume with this name.
func (c *Client) OpenVolumeOperations(ctx context.Context, project, volume string, kinds ...string) ([]Operation, error) {
	selector := WithFieldSelector("state in (pending,running),volume=" + volume + ",kind in (" + strings.Join(kinds, ",") + ")")
	return all(func(token Param) (*OperationList, error) { return c.ListOperations(ctx, project, selector, token) },
		func(page *OperationList) ([]Operation, *string) { return page.Items, page.NextPageToken })
}
