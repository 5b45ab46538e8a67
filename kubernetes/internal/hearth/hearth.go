// Package hearth connects the cloud controller and the CSI driver to Hearth, and proves that a resource is gone.
//
// Hearth answers "not found" also for what the caller may not see. Kubernetes acts on an absence: it deletes the node,
// or forgets the volume. So an absence counts only if a list of the resource's own project confirms it.
package hearth

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"k8s.io/klog/v2"

	"hearth.internal/sdk/api"
)

const (
	LabelPrefix = "kubernetes.hearth.internal/"
	// ClusterLabel marks the volumes and load balancers that belong to a Kubernetes cluster.
	ClusterLabel = LabelPrefix + "cluster"

	// A request that hangs would block a controller's worker.
	requestTimeout = time.Minute
)

// Version is set by the linker.
var Version = "dev"

// A Session is a client of the project that holds a Kubernetes cluster.
type Session struct {
	*api.Client
	Project string
	// Cluster is the value of [ClusterLabel] on what the controllers may change.
	Cluster string
}

var clusterName = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$`)

// Connect reads the SDK's environment variables, HEARTH_PROJECT and HEARTH_CLUSTER_NAME. HEARTH_CA_CERTIFICATE may have
// the CA as PEM text. It sends no request.
func Connect(program string) (*Session, error) {
	project := os.Getenv("HEARTH_PROJECT")
	if project == "" {
		return nil, errors.New("HEARTH_PROJECT is not set; set it to the project of the cluster's VMs")
	}
	cluster := os.Getenv("HEARTH_CLUSTER_NAME")
	if !clusterName.MatchString(cluster) {
		return nil, fmt.Errorf("HEARTH_CLUSTER_NAME is `%s`; set it to a DNS label that no other cluster of the project has", cluster)
	}
	config := api.ConfigFromEnv()
	config.CACertificate = os.Getenv("HEARTH_CA_CERTIFICATE")
	client, err := api.New(config)
	if err != nil {
		return nil, fmt.Errorf("%w (see HEARTH_URL, HEARTH_CA_CERTIFICATE, and HEARTH_SERVICE_ACCOUNT or HEARTH_API_KEY)", err)
	}
	client.UserAgent = program + "/" + Version
	client.HTTP.Timeout = requestTimeout
	client.HTTP.Transport = loggingTransport{client.HTTP.Transport}
	return &Session{Client: client, Project: project, Cluster: cluster}, nil
}

type loggingTransport struct{ next http.RoundTripper }

func (t loggingTransport) RoundTrip(request *http.Request) (*http.Response, error) {
	klog.V(3).InfoS("Hearth request", "method", request.Method, "path", request.URL.Path)
	return t.next.RoundTrip(request)
}

// A Ref names a resource together with its project, so that a controller with another project's credentials gets an
// error for it, and not an absence. Both parts are IDs, or names in what a user has written.
type Ref struct{ Project, ID string }

// ParseRef parses PROJECT/ID.
func ParseRef(text string) (ref Ref, isValid bool) {
	ref.Project, ref.ID, _ = strings.Cut(text, "/")
	return ref, ref.Project != "" && ref.ID != "" && !strings.Contains(ref.ID, "/")
}

func (r Ref) String() string { return r.Project + "/" + r.ID }

// FindVM returns nil if the VM does not exist.
func (s *Session) FindVM(ctx context.Context, ref Ref) (*api.Vm, error) {
	vm, err := s.GetVM(ctx, ref.Project, ref.ID)
	if !api.IsNotFound(err) {
		return vm, err
	}
	vms, err := s.AllVms(ctx, ref.Project)
	return confirm(ref, vms, err, func(vm api.Vm) bool { return vm.ID == ref.ID || vm.Name == ref.ID })
}

// FindVolume returns nil if the volume or snapshot does not exist.
func (s *Session) FindVolume(ctx context.Context, ref Ref) (*api.Volume, error) {
	volume, err := s.GetVolume(ctx, ref.Project, ref.ID)
	if !api.IsNotFound(err) {
		return volume, err
	}
	volumes, err := s.AllVolumes(ctx, ref.Project)
	return confirm(ref, volumes, err, func(volume api.Volume) bool { return volume.ID == ref.ID || volume.Name == ref.ID })
}

// FindLoadBalancer returns nil if the session's project has no load balancer of this name.
func (s *Session) FindLoadBalancer(ctx context.Context, name string) (*api.LoadBalancer, error) {
	balancers, err := s.AllLoadBalancers(ctx, s.Project)
	ref := Ref{Project: s.Project, ID: name}
	return confirm(ref, balancers, err, func(balancer api.LoadBalancer) bool { return balancer.Name == name })
}

func confirm[T any](ref Ref, listed []T, listError error, matches func(T) bool) (*T, error) {
	if listError != nil {
		// Not wrapped, so that no caller takes a project that it may not see for a missing resource.
		return nil, fmt.Errorf("cannot tell whether %s exists; check the credentials and their role: %v", ref, listError)
	}
	if index := slices.IndexFunc(listed, matches); index >= 0 {
		return &listed[index], nil
	}
	return nil, nil
}

// Value returns the zero value for a field that is absent.
func Value[T any](field *T) (value T) {
	if field != nil {
		return *field
	}
	return value
}
