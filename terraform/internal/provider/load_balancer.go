package provider

import (
	"cmp"
	"context"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema"

	"hearth.internal/sdk/api"
)

var loadBalancers = &kind[loadBalancer, *loadBalancer]{
	name: "load_balancer", description: "A TCP and UDP load balancer.",
	dependsOnOthers: []string{"pool", "address"},
	attributes: attributes{
		"project":         projectAttribute,
		"name":            nameAttribute,
		"pool":            poolAttribute,
		"address":         externalAddressAttribute,
		"selector":        textMap(required, "The project's VMs that have all of these labels are the backends."),
		"allowed_sources": allowList("IPv4 networks that may connect.", "all"),
		"labels":          labelsAttribute,
		"dns_name":        computed("The DNS name that resolves to it.", stable),
		"listeners": schema.SetNestedAttribute{Required: true, Description: "Its ports.", NestedObject: schema.NestedAttributeObject{
			Attributes: attributes{
				"protocol":    oneOf(text(required, "Protocol."), "tcp", "udp"),
				"port":        number(required, "The port that clients connect to."),
				"target_port": number(optional, "The port of the backends. Default: `port`."),
			},
		}},
		"health_check": schema.SingleNestedAttribute{Optional: true, Description: "How backends are checked.", Attributes: attributes{
			"protocol":            oneOf(text(optional, "The kind of check. Default: `tcp`."), "tcp", "http", "none"),
			"port":                number(optional, "The backends' TCP port. Default: the target port of the first TCP listener."),
			"path":                text(optional, "The path of an HTTP check. Default: `/`."),
			"interval_s":          number(optional, "Seconds between checks."),
			"timeout_s":           number(optional, "Seconds until a check fails."),
			"healthy_threshold":   number(optional, "Consecutive successes that make a backend healthy."),
			"unhealthy_threshold": number(optional, "Consecutive failures that make a backend unhealthy."),
		}},
	},
}

type loadBalancer struct {
	namedInProject
	labelled
	Pool           *string           `tfsdk:"pool"`
	Address        *string           `tfsdk:"address"`
	Selector       map[string]string `tfsdk:"selector"`
	AllowedSources []string          `tfsdk:"allowed_sources"`
	DNSName        *string           `tfsdk:"dns_name"`
	Listeners      []listener        `tfsdk:"listeners"`
	HealthCheck    *healthCheck      `tfsdk:"health_check"`
}

type listener struct {
	Protocol   string `tfsdk:"protocol"`
	Port       int64  `tfsdk:"port"`
	TargetPort *int64 `tfsdk:"target_port"`
}

type healthCheck struct {
	Protocol           *string `tfsdk:"protocol"`
	Port               *int64  `tfsdk:"port"`
	Path               *string `tfsdk:"path"`
	IntervalS          *int64  `tfsdk:"interval_s"`
	TimeoutS           *int64  `tfsdk:"timeout_s"`
	HealthyThreshold   *int64  `tfsdk:"healthy_threshold"`
	UnhealthyThreshold *int64  `tfsdk:"unhealthy_threshold"`
}

// listeners are in a fixed order, because the health check's default port is that of the first.
func (b *loadBalancer) listeners() []api.LoadBalancerListener {
	all := convert(b.Listeners, func(l listener) api.LoadBalancerListener { return api.LoadBalancerListener(l) })
	slices.SortFunc(all, func(x, y api.LoadBalancerListener) int {
		return cmp.Or(cmp.Compare(x.Protocol, y.Protocol), cmp.Compare(x.Port, y.Port))
	})
	return all
}

func (b *loadBalancer) create(ctx context.Context, s *session) error {
	_, err := s.CreateLoadBalancer(ctx, s.project(&b.Project), api.LoadBalancerCreate{
		Name: b.Name, Pool: b.Pool, Address: b.Address, Selector: b.Selector, AllowedSources: b.AllowedSources,
		Labels: b.Labels, Listeners: b.listeners(), HealthCheck: (*api.LoadBalancerHealthCheck)(b.HealthCheck),
	})
	if err == nil {
		b.found()
	}
	return err
}

func (b *loadBalancer) read(ctx context.Context, s *session) error {
	found, err := s.GetLoadBalancer(ctx, s.project(&b.Project), b.Name)
	if err != nil {
		return err
	}
	b.found()
	b.readLabels(found.Labels)
	b.Pool, b.Address, b.DNSName, b.Selector = &found.Pool, &found.Address, &found.DNSName, found.Selector
	b.AllowedSources, b.HealthCheck = nonEmpty(found.AllowedSources), ptr(healthCheck(found.HealthCheck))
	b.Listeners = convert(found.Listeners, func(l api.LoadBalancerListener) listener {
		return listener{l.Protocol, l.Port, changed(l.TargetPort, &l.Port)}
	})
	return nil
}

func (b *loadBalancer) update(ctx context.Context, s *session, old *loadBalancer) error {
	_, err := s.UpdateLoadBalancer(ctx, *b.Project, b.Name, api.LoadBalancerUpdate{
		Selector: b.Selector, AllowedSources: orEmpty(b.AllowedSources), Listeners: b.listeners(),
		HealthCheck: ptr(api.LoadBalancerHealthCheck(value(b.HealthCheck))), Labels: b.labelPatch(old.labelled),
	})
	return err
}

func (b *loadBalancer) delete(ctx context.Context, s *session) error {
	return s.DeleteLoadBalancer(ctx, *b.Project, b.Name)
}
