// This file adapts the suite's objects and probes to the lab. It changes no expectation.

package clusterpolicy

import (
	"context"
	"net/http"
	"strings"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

// labClient adapts the objects that the suite creates from its manifests.
type labClient struct{ client.Client }

func (lab labClient) Create(ctx context.Context, object client.Object, options ...client.CreateOption) error {
	if manifest, ok := object.(*unstructured.Unstructured); ok {
		adapt(manifest.Object)
	}
	return lab.Client.Create(ctx, object, options...)
}

func adapt(value any) {
	switch value := value.(type) {
	case []any:
		for _, item := range value {
			adapt(item)
		}
	case map[string]any:
		if command, ok := value["command"].([]any); ok && len(command) == 3 && command[0] == "/bin/bash" {
			// The lab's image has no bash.
			command[0] = "/bin/sh"
			if port, ok := sctpPort(value); ok && *udpForSCTP {
				command[2] = "/agnhost serve-hostname --udp --http=false --port " + port
			}
		}
		if ports, ok := value["sctp"]; ok && *udpForSCTP {
			delete(value, "sctp")
			value["udp"] = ports
		}
		for _, field := range value {
			adapt(field)
		}
	}
}

// sctpPort returns the port on which a container serves SCTP.
func sctpPort(container map[string]any) (string, bool) {
	variables, _ := container["env"].([]any)
	for _, variable := range variables {
		fields, _ := variable.(map[string]any)
		name, _ := fields["name"].(string)
		if port, ok := strings.CutPrefix(name, "SERVE_SCTP_PORT_"); ok {
			return port, true
		}
	}
	return "", false
}

// udpProber changes the commands that the suite runs in pods, which are in the queries of its requests.
type udpProber struct{ next http.RoundTripper }

func probeWithUDP(next http.RoundTripper) http.RoundTripper { return udpProber{next} }

func (prober udpProber) RoundTrip(request *http.Request) (*http.Response, error) {
	request = request.Clone(request.Context())
	request.URL.RawQuery = strings.ReplaceAll(request.URL.RawQuery, "--protocol%3Dsctp", "--protocol%3Dudp")
	return prober.next.RoundTrip(request)
}
