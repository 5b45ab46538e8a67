package cloud

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	v1 "k8s.io/api/core/v1"

	"hearth.internal/sdk/api"
	"hearth/kubernetes/internal/hearth"
)

// A listServer answers every request with its VMs, or with its error status.
type listServer struct {
	vms      []api.Vm
	status   int
	requests int
}

func (s *listServer) RoundTrip(*http.Request) (*http.Response, error) {
	s.requests++
	response := httptest.NewRecorder()
	response.WriteHeader(s.status)
	err := json.NewEncoder(response).Encode(api.VmList{Items: s.vms})
	return response.Result(), err
}

func TestRequestsDoNotGrowWithTheNodes(t *testing.T) {
	for _, status := range []int{http.StatusOK, http.StatusForbidden} {
		synctest.Test(t, func(t *testing.T) {
			server := &listServer{status: status}
			var nodes []*v1.Node
			for number := range 100 {
				id := fmt.Sprint("vm", number)
				server.vms = append(server.vms, api.Vm{ID: id, ProjectID: "p"})
				nodes = append(nodes, &v1.Node{Spec: v1.NodeSpec{ProviderID: "hearth://p/" + id}})
			}
			token := func(context.Context) (string, error) { return "key", nil }
			client := &api.Client{HTTP: &http.Client{Transport: server}, URLs: api.URLsAt("https://hearth.test"), Token: token}
			provider := instances{New(&hearth.Session{Client: client, Project: "p"})}

			// One minute of the node controllers, while no node is ready.
			for range 12 {
				for _, node := range nodes {
					if exists, err := provider.InstanceExists(t.Context(), node); !exists {
						t.Fatal(err)
					}
					_, _ = provider.InstanceShutdown(t.Context(), node)
					_, _ = provider.InstanceMetadata(t.Context(), node)
				}
				time.Sleep(5 * time.Second)
			}
			if server.requests != 3 {
				t.Errorf("%d requests with the status %d", server.requests, status)
			}
		})
	}
}

func TestAServiceThatCannotBeServedAsWrittenIsRefused(t *testing.T) {
	for name, change := range map[string]func(*v1.Service){
		"":                  func(*v1.Service) {},
		"only IPv6 sources": func(s *v1.Service) { s.Spec.LoadBalancerSourceRanges = []string{"2001:db8::/32"} },
		"a bad source":      func(s *v1.Service) { s.Spec.LoadBalancerSourceRanges = []string{"office"} },
		"SCTP":              func(s *v1.Service) { s.Spec.Ports[0].Protocol = v1.ProtocolSCTP },
		"no node port":      func(s *v1.Service) { s.Spec.Ports[0].NodePort = 0 },
		"a typing error":    func(s *v1.Service) { s.Annotations = map[string]string{hearth.LabelPrefix + "pol": "inner"} },
	} {
		service := &v1.Service{Spec: v1.ServiceSpec{Ports: []v1.ServicePort{{Protocol: v1.ProtocolTCP, Port: 80, NodePort: 30080}}}}
		change(service)
		if _, err := desiredLoadBalancer("prod", service); (err == nil) != (name == "") {
			t.Errorf("%q: %v", name, err)
		}
	}
}
