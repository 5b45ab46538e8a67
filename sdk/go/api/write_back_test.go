package api

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"testing"
)

// laterServer has one resource, and returns a function that compares the body of the last change.
func laterServer(t *testing.T, resource string) (*Client, func(err error, expected string)) {
	var body []byte
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet {
			body, _ = io.ReadAll(r.Body)
		}
		fmt.Fprint(w, resource)
	})
	return client, func(err error, expected string) {
		t.Helper()
		got, _ := recode[any](json.RawMessage(body))
		want, _ := recode[any](json.RawMessage(expected))
		if err != nil || want == nil || !reflect.DeepEqual(got, want) {
			t.Errorf("sent %s, expected %s; error: %v", body, expected, err)
		}
	}
}

func TestAReplacementKeepsUnknownFieldsAndClearsKnownOnes(t *testing.T) {
	client, expect := laterServer(t, `{"limits": {"vms": 1, "vcpus": 2, "gpus": 9007199254740993}, "later": 1}`)
	_, err := client.SetQuota(t.Context(), "p", QuotaLimits{Vms: Ptr[int64](5)})
	expect(err, `{"vms": 5, "gpus": 9007199254740993}`)
}

func TestAReadModifyWriteKeepsUnknownFieldsAndValues(t *testing.T) {
	client, expect := laterServer(t, `{
		"health_check": {"protocol": "grpc", "interval_s": 5, "service": "a"},
		"listeners": [{"protocol": "sctp", "port": 1, "proxy": true}, {"protocol": "tcp", "port": 2, "proxy": true}]}`)
	found, err := client.GetLoadBalancer(t.Context(), "p", "lb")
	if err != nil {
		t.Fatal(err)
	}
	found.HealthCheck.IntervalS = Ptr[int64](9)
	listeners := []LoadBalancerListener{{Protocol: "udp", Port: 3}, found.Listeners[0]}
	_, err = client.UpdateLoadBalancer(t.Context(), "p", "lb", LoadBalancerUpdate{HealthCheck: &found.HealthCheck, Listeners: listeners})
	expect(err, `{
		"health_check": {"protocol": "grpc", "interval_s": 9, "service": "a"},
		"listeners": [{"protocol": "udp", "port": 3}, {"protocol": "sctp", "port": 1, "proxy": true}]}`)
}

func TestAHealthCheckOfAnotherProtocolGetsNoUnknownFields(t *testing.T) {
	client, expect := laterServer(t, `{"health_check": {"protocol": "grpc", "service": "a"}}`)
	check, _ := recode[LoadBalancerHealthCheck](json.RawMessage(`{"protocol": "tcp"}`))
	_, err := client.UpdateLoadBalancer(t.Context(), "p", "lb", LoadBalancerUpdate{HealthCheck: &check})
	expect(err, `{"health_check": {"protocol": "tcp"}}`)
}

func TestAHealthCheckOfTheDefaultProtocolKeepsUnknownFields(t *testing.T) {
	client, expect := laterServer(t, `{"health_check": {"protocol": "tcp", "jitter_ms": 5}}`)
	check := LoadBalancerHealthCheck{IntervalS: Ptr[int64](9)}
	_, err := client.UpdateLoadBalancer(t.Context(), "p", "lb", LoadBalancerUpdate{HealthCheck: &check})
	expect(err, `{"health_check": {"interval_s": 9, "jitter_ms": 5}}`)
}

func TestARuleIsRemovedWithItsUnknownFields(t *testing.T) {
	const rule = `{"direction": "ingress", "traffic": "any", "peer": "anyone", "log": true}`
	client, expect := laterServer(t, `{"rules": [`+rule+`]}`)
	own := SecurityRule{Direction: "ingress", Traffic: "any", Peer: "anyone"}
	_, err := client.ChangeSecurityRules(t.Context(), "p", "g", SecurityRulesChange{Remove: []SecurityRule{own}})
	expect(err, `{"remove": [`+rule+`]}`)
}
