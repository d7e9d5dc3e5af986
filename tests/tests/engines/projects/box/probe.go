// Prints what a container sees of each argument: the addresses of a name by every resolver, or the ports of an address.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"time"
)

// Docker drops packets between its networks silently.
const timeout = 2 * time.Second

func byLibrary(library, name string) []string {
	output, _ := exec.Command("resolve-"+library, name).Output()
	return strings.Fields(string(output))
}

func byGo(transport, name string) []string {
	dial := func(_ context.Context, _, server string) (net.Conn, error) { return net.Dial(transport, server) }
	resolver := net.Resolver{PreferGo: true, Dial: dial}
	addresses, _ := resolver.LookupHost(context.Background(), name)
	return addresses
}

func fetch(address, path string) []string {
	client := http.Client{Timeout: timeout}
	response, err := client.Get("http://" + address + path)
	if err != nil || response.StatusCode != http.StatusOK {
		return nil
	}
	body, _ := io.ReadAll(response.Body)
	return strings.Fields(string(body))
}

// The ping is large enough to be fragmented.
func ping(address string) []string {
	var unanswered *exec.ExitError
	if err := exec.Command("ping", "-c1", "-W2", "-s3000", address).Run(); errors.As(err, &unanswered) {
		return nil
	} else if err != nil {
		panic(err)
	}
	return []string{"answers"}
}

func checks(target string) map[string]func() []string {
	if net.ParseIP(target) != nil {
		return map[string]func() []string{
			"port-80": func() []string { return fetch(net.JoinHostPort(target, "80"), "/client") },
			"port-81": func() []string { return fetch(net.JoinHostPort(target, "81"), "/client") },
			"ping":    func() []string { return ping(target) },
		}
	}
	return map[string]func() []string{
		"glibc":  func() []string { return byLibrary("glibc", target) },
		"musl":   func() []string { return byLibrary("musl", target) },
		"go-udp": func() []string { return byGo("udp", target) },
		"go-tcp": func() []string { return byGo("tcp", target) },
		"nginx":  func() []string { return fetch("127.0.0.1", "/proxy?to="+target) },
	}
}

func main() {
	var running sync.WaitGroup
	for _, target := range os.Args[1:] {
		for name, check := range checks(target) {
			running.Add(1)
			go func() {
				defer running.Done()
				fmt.Println(name, target, strings.Join(check(), " "))
			}()
		}
	}
	running.Wait()
}
