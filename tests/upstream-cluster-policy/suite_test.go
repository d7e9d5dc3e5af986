// Package clusterpolicy runs the conformance suite of ClusterNetworkPolicy, with its standard and experimental features.
//
// The soak row `upstream-cluster-policy` (tests/src/kubernetes/upstream) builds it, installs the CRD and chooses the tests.
package clusterpolicy

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"sigs.k8s.io/controller-runtime/pkg/client"

	api "sigs.k8s.io/network-policy-api/apis/v1beta1"
	"sigs.k8s.io/network-policy-api/conformance/tests"
	"sigs.k8s.io/network-policy-api/conformance/utils/config"
	"sigs.k8s.io/network-policy-api/conformance/utils/suite"
)

var udpForSCTP = flag.Bool("udp-for-sctp", false, "use UDP wherever a test uses SCTP, for kernels without SCTP sockets")

// TestNames prints the names of the suite's tests.
func TestNames(*testing.T) {
	for _, test := range tests.ConformanceTests {
		fmt.Println("name:", test.ShortName)
	}
}

func TestConformance(t *testing.T) {
	rules := clientcmd.NewDefaultClientConfigLoadingRules()
	server, err := clientcmd.NewNonInteractiveDeferredLoadingClientConfig(rules, nil).ClientConfig()
	require.NoError(t, err)
	objects, err := client.New(server, client.Options{})
	require.NoError(t, err)
	require.NoError(t, api.Install(objects.Scheme()))
	clientSet, err := kubernetes.NewForConfig(server)
	require.NoError(t, err)
	if *udpForSCTP {
		server.Wrap(probeWithUDP)
	}

	conformance := suite.New(suite.Options{
		Client:                     labClient{objects},
		ClientSet:                  clientSet,
		KubeConfig:                 *server,
		EnableAllSupportedFeatures: true,
		// Every denied probe waits out its timeout twice, and the default of 3 s would triple the time of a run.
		TimeoutConfig: config.TimeoutConfig{RequestTimeout: time.Second, PokeInterval: 100 * time.Millisecond},
	})
	conformance.Setup(t)
	conformance.Run(t, tests.ConformanceTests)
}
