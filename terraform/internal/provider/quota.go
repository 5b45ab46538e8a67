package provider

import (
	"context"

	"hearth.internal/sdk/api"
)

var quotas = &kind[quota, *quota]{
	name: "quota", description: "The limits of a project. An omitted limit follows the cluster's default quota.",
	preexists: func(*quota) bool { return true },
	attributes: attributes{
		"project":        projectAttribute,
		"vms":            number(optional, "Number of VMs."),
		"vcpus":          number(optional, "Virtual CPUs."),
		"memory":         byteSize(optional, "Memory."),
		"disk_size":      byteSize(optional, "Total size of root disks."),
		"volumes":        number(optional, "Number of volumes."),
		"volume_size":    byteSize(optional, "Total size of volumes."),
		"floating_ips":   number(optional, "Number of floating IPs."),
		"load_balancers": number(optional, "Number of load balancers."),
	},
}

type quota struct {
	common
	Project       *string `tfsdk:"project"`
	Vms           *int64  `tfsdk:"vms"`
	Vcpus         *int64  `tfsdk:"vcpus"`
	Memory        *string `tfsdk:"memory"`
	DiskSize      *string `tfsdk:"disk_size"`
	Volumes       *int64  `tfsdk:"volumes"`
	VolumeSize    *string `tfsdk:"volume_size"`
	FloatingIPs   *int64  `tfsdk:"floating_ips"`
	LoadBalancers *int64  `tfsdk:"load_balancers"`
}

func (q *quota) locate(id string) error {
	q.Project = &id
	return nil
}

func (q *quota) create(ctx context.Context, s *session) error {
	_, err := s.SetQuota(ctx, s.project(&q.Project), api.QuotaLimits{
		Vms: q.Vms, Vcpus: q.Vcpus, MemoryBytes: toBytes(q.Memory), DiskBytes: toBytes(q.DiskSize),
		Volumes: q.Volumes, VolumeBytes: toBytes(q.VolumeSize),
	})
	if err != nil {
		return err
	}
	q.ID = q.Project
	_, err = s.SetNetworkQuota(ctx, *q.Project, api.NetworkQuotaLimits{FloatingIps: q.FloatingIPs, LoadBalancers: q.LoadBalancers})
	return err
}

func (q *quota) read(ctx context.Context, s *session) error {
	found, err := s.GetQuota(ctx, s.project(&q.Project))
	if err != nil {
		return err
	}
	network, err := s.GetNetworkQuota(ctx, *q.Project)
	if err != nil {
		return err
	}
	q.FloatingIPs, q.LoadBalancers = network.Limits.FloatingIps, network.Limits.LoadBalancers
	limits := found.Limits
	q.ID, q.Vms, q.Vcpus, q.Volumes = q.Project, limits.Vms, limits.Vcpus, limits.Volumes
	q.Memory, q.DiskSize, q.VolumeSize = fromBytes(limits.MemoryBytes), fromBytes(limits.DiskBytes), fromBytes(limits.VolumeBytes)
	return nil
}

func (q *quota) update(ctx context.Context, s *session, _ *quota) error { return q.create(ctx, s) }

func (q *quota) delete(ctx context.Context, s *session) error {
	return (&quota{Project: q.Project}).create(ctx, s)
}
