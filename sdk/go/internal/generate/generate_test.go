package main

import (
	"bytes"
	"os"
	"strings"
	"testing"
)

func TestClientMatchesTheDocuments(t *testing.T) {
	selection, err := os.ReadFile(selectionFile)
	if err != nil {
		t.Fatal(err)
	}
	code, err := generate(string(selection), os.DirFS(documents))
	if err != nil {
		t.Fatal(err)
	}
	if committed, _ := os.ReadFile(clientFile); !bytes.Equal(code, committed) {
		t.Fatal("the client is out of date; run `go generate ./...` in sdk/go/")
	}
}

func TestMismatchesAreReported(t *testing.T) {
	for selection, expected := range map[string]string{
		"fly":                                    "no operation `fly`",
		"delete_network color":                   "no query parameter `color`",
		"get_network":                            "`Network` is needed",
		"get_network\nNetwork: color":            "no field `color`",
		"create_network\nNetworkCreate: subnet":  "requests need the field `name`",
		"delete_network\nNetworkCreate: subnet ": "no operation uses",
	} {
		_, err := generate("[plasmavmc]\n"+selection, os.DirFS(documents))
		if err == nil || !strings.Contains(err.Error(), expected) {
			t.Errorf("%q: got %v, want %q", selection, err, expected)
		}
	}
}
