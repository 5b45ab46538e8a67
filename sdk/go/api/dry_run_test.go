package api

import (
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"strings"
	"testing"
)

func TestNoMethodOfADryRunSendsAChangeToAnOlderServer(t *testing.T) {
	client := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodGet && !strings.Contains(r.URL.Path, "/v1/dry-run/") {
			t.Errorf("sent %s %s", r.Method, r.URL)
		}
		http.Error(w, `{"error":{"kind":"not_found"}}`, http.StatusNotFound)
	}).DryRun()
	all := reflect.ValueOf(client)
	for index := range all.NumMethod() {
		method := all.Method(index)
		var arguments []reflect.Value
		for at := range method.Type().NumIn() {
			switch of := method.Type().In(at); {
			case method.Type().IsVariadic() && at == method.Type().NumIn()-1:
			case at == 0:
				arguments = append(arguments, reflect.ValueOf(t.Context()))
			case of.Kind() == reflect.String:
				arguments = append(arguments, reflect.ValueOf("plasmavmc"))
			default:
				arguments = append(arguments, reflect.Zero(of))
			}
		}
		method.Call(arguments)
	}
	if _, err := client.DeleteVM(t.Context(), "p", "web"); !errors.Is(err, ErrDryRunFailed) || IsNotFound(err) {
		t.Fatal(err)
	}
}

func TestARefusalCountsOnlyIfTheEarlierStepsPass(t *testing.T) {
	for first, counts := range map[int]bool{201: true, 409: false} {
		client := serve(t, func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"responses": [{"status": %d}, {"status": 404, "body": {"error": {"kind": "not_found"}}}]}`, first)
		}).DryRun(Step{Service: "plasmavmc"}, Step{Service: "flashdns"})
		_, err := client.StartVM(t.Context(), "p", "web")
		if IsNotFound(err) != counts || errors.Is(err, ErrNoDryRun) == counts || len(client.Steps()) > 0 {
			t.Errorf("after %d: %v", first, err)
		}
	}
}
