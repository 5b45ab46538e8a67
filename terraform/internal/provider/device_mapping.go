package provider

import (
	"context"
	"slices"
	"strings"

	"hearth.internal/sdk/api"
)

var deviceMappings = &kind[deviceMapping, *deviceMapping]{
	name:        "device_mapping",
	description: "PCI or USB devices of the nodes, offered to projects under a name.",
	attributes: attributes{
		"name":         text(required, "Name, unique in the cluster.", replaces),
		"devices":      textSet(optional, "Each device as `NODE=ADDRESS,ADDRESS`, with the addresses that `hearth device scan` shows."),
		"projects":     textSet(optional, "Projects that may use it."),
		"all_projects": flag(false, "Offer it to every project."),
	},
}

type deviceMapping struct {
	common
	Name        string   `tfsdk:"name"`
	Devices     []string `tfsdk:"devices"`
	Projects    []string `tfsdk:"projects"`
	AllProjects bool     `tfsdk:"all_projects"`
}

func (m *deviceMapping) locate(id string) error {
	m.Name = id
	return nil
}

func parseDevice(text string) api.MappedDevice {
	node, addresses, _ := strings.Cut(text, "=")
	return api.MappedDevice{Node: node, Addresses: slices.Sorted(slices.Values(strings.Split(addresses, ",")))}
}

func (m *deviceMapping) config() api.DeviceMappingConfig {
	return api.DeviceMappingConfig{Devices: convert(m.Devices, parseDevice), Projects: m.Projects, AllProjects: &m.AllProjects}
}

func (m *deviceMapping) create(ctx context.Context, s *session) error {
	if _, err := s.CreateDeviceMapping(ctx, api.DeviceMappingCreate{Name: m.Name, Config: m.config()}); err != nil {
		return err
	}
	m.ID = &m.Name
	return nil
}

func (m *deviceMapping) read(ctx context.Context, s *session) error {
	found, err := s.GetDeviceMapping(ctx, m.Name)
	if err != nil {
		return err
	}
	m.ID, m.Projects, m.AllProjects = &found.Name, nonEmpty(found.Config.Projects), value(found.Config.AllProjects)
	m.Devices = convert(found.Config.Devices, func(device api.MappedDevice) string {
		// The server sorts the addresses; the configured order stays.
		if at := slices.IndexFunc(m.Devices, func(text string) bool { return !differs(parseDevice(text), device) }); at >= 0 {
			return m.Devices[at]
		}
		return device.Node + "=" + strings.Join(device.Addresses, ",")
	})
	return nil
}

func (m *deviceMapping) update(ctx context.Context, s *session, _ *deviceMapping) error {
	_, err := s.UpdateDeviceMapping(ctx, m.Name, m.config())
	return err
}

func (m *deviceMapping) delete(ctx context.Context, s *session) error {
	return s.DeleteDeviceMapping(ctx, m.Name)
}
