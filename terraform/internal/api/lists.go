package api

import "context"

// all collects the pages of a list.
func all[Page, Item any](fetch func(token string) (*Page, error), split func(*Page) ([]Item, *string)) ([]Item, error) {
	var items []Item
	for token := ""; ; {
		page, err := fetch(token)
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

func (c *Client) AllBindings(ctx context.Context, scope string) ([]PageBindingViewItems, error) {
	return all(func(token string) (*PageBindingView, error) { return c.ListBindings(ctx, scope, token) },
		func(page *PageBindingView) ([]PageBindingViewItems, *string) { return page.Items, page.NextPageToken })
}

func (c *Client) AllImages(ctx context.Context, project string) ([]ProjectImage, error) {
	return all(func(token string) (*ProjectImageList, error) { return c.ListProjectImages(ctx, project, token) },
		func(page *ProjectImageList) ([]ProjectImage, *string) { return page.Items, page.NextPageToken })
}

func (c *Client) AllVms(ctx context.Context, project string) ([]Vm, error) {
	return all(func(token string) (*VmList, error) { return c.ListVms(ctx, project, token) },
		func(page *VmList) ([]Vm, *string) { return page.Items, page.NextPageToken })
}

func (c *Client) AllVolumes(ctx context.Context, project string) ([]Volume, error) {
	return all(func(token string) (*VolumeList, error) { return c.ListVolumes(ctx, project, token) },
		func(page *VolumeList) ([]Volume, *string) { return page.Items, page.NextPageToken })
}
