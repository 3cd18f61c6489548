// Runs three members on loopback, with their data in a temporary directory.

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"time"
)

var keyOptions = map[string]string{"rsa": "rsa:2048", "ec": "ec -pkeyopt ec_paramgen_curve:P-256"}

type member struct {
	name, clientURL, peerURL string
	process                  *exec.Cmd
	cgroup                   string
}

type cluster struct {
	directory string
	trust     *tls.Config
	members   []*member
}

// freeAddresses avoids the ports that the kernel gives to connections, so that a restarting member keeps its own.
func freeAddresses(count int) ([]string, error) {
	var addresses []string
	for port := 20000; port < 30000; port++ {
		if listener, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port)); err == nil {
			defer listener.Close()
			if addresses = append(addresses, listener.Addr().String()); len(addresses) == count {
				return addresses, nil
			}
		}
	}
	return nil, errors.New("too few ports from 20000 to 29999 are free")
}

func (c *cluster) start(ctx context.Context) (err error) {
	if c.directory, err = os.MkdirTemp("", "kvd-fleet-"); err != nil {
		return err
	}
	if err := c.createCertificate(); err != nil {
		return err
	}
	addresses, err := freeAddresses(6)
	if err != nil {
		return err
	}
	for i := range 3 {
		c.members = append(c.members, &member{
			name: fmt.Sprint("m", i), clientURL: "https://" + addresses[i], peerURL: "http://" + addresses[i+3],
		})
	}
	for _, m := range c.members {
		if err := c.spawn(m); err != nil {
			return err
		}
	}
	return c.waitUntilReady(ctx, c.members...)
}

func (c *cluster) createCertificate() error {
	openssl := exec.Command("openssl", strings.Fields("req -x509 -nodes -keyout tls.key -out tls.crt -subj /CN=member "+
		"-addext subjectAltName=IP:127.0.0.1 -newkey "+keyOptions[*keyType])...)
	openssl.Dir = c.directory
	if output, err := openssl.CombinedOutput(); err != nil {
		return fmt.Errorf("openssl: %w: %s", err, output)
	}
	pem, err := os.ReadFile(filepath.Join(c.directory, "tls.crt"))
	c.trust = &tls.Config{RootCAs: x509.NewCertPool()}
	c.trust.RootCAs.AppendCertsFromPEM(pem)
	return err
}

func (c *cluster) spawn(m *member) error {
	var peers []string
	for _, peer := range c.members {
		peers = append(peers, peer.name+"="+peer.peerURL)
	}
	process := exec.Command(*server, "--name", m.name, "--data-dir", filepath.Join(c.directory, m.name),
		"--listen-client-urls", m.clientURL, "--advertise-client-urls", m.clientURL,
		"--listen-peer-urls", m.peerURL, "--initial-advertise-peer-urls", m.peerURL,
		"--cert-file", filepath.Join(c.directory, "tls.crt"), "--key-file", filepath.Join(c.directory, "tls.key"),
		"--initial-cluster", strings.Join(peers, ","), "--log-level", "error")
	// A member must not inherit the settings of a real cluster, such as its backup destination.
	process.Env = []string{}
	process.Stderr = os.Stderr
	if err := process.Start(); err != nil {
		return err
	}
	m.process = process
	if *cpuPercent > 0 {
		return m.limitCPU()
	}
	return nil
}

// limitCPU moves the member into its own cgroup: below this program's in version 1, and beside it in version 2.
func (m *member) limitCPU() error {
	memberships, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return err
	}
	var parent, quotaFile string
	if match := regexp.MustCompile(`[:,]cpu(?:,\w+)*:(.*)`).FindSubmatch(memberships); match != nil {
		parent, quotaFile = "cpu"+string(match[1]), "cpu.cfs_quota_us"
	} else {
		_, group, _ := strings.Cut(string(memberships), "0::")
		parent, quotaFile = filepath.Dir(group), "cpu.max"
	}
	cgroup := filepath.Join("/sys/fs/cgroup", parent, fmt.Sprint("kvd-fleet-", os.Getpid(), "-", m.name))
	if err := os.Mkdir(cgroup, 0o755); err != nil && !errors.Is(err, os.ErrExist) {
		return fmt.Errorf("-cpu-percent requires permission to create cgroups: %w", err)
	}
	m.cgroup = cgroup
	return errors.Join(
		os.WriteFile(filepath.Join(cgroup, quotaFile), fmt.Append(nil, *cpuPercent*1000), 0),
		os.WriteFile(filepath.Join(cgroup, "cgroup.procs"), fmt.Append(nil, m.process.Process.Pid), 0),
	)
}

func (c *cluster) waitUntilReady(ctx context.Context, members ...*member) error {
	ctx, cancel := context.WithTimeout(ctx, 90*time.Second)
	defer cancel()
	probe := http.Client{Timeout: 3 * time.Second, Transport: &http.Transport{TLSClientConfig: c.trust}}
	defer probe.CloseIdleConnections()
	for _, m := range members {
		for {
			response, err := probe.Get(m.clientURL + "/readyz")
			if err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK {
				break
			}
			if !sleep(ctx, 100*time.Millisecond) {
				return fmt.Errorf("%s is not ready: %w", m.name, errors.Join(ctx.Err(), err))
			}
		}
	}
	return nil
}

func (m *member) stop(signal syscall.Signal) error {
	if m.process == nil {
		return nil
	}
	process := m.process
	m.process = nil
	if err := process.Process.Signal(signal); err != nil {
		return err
	}
	// etcd ends by raising the signal again.
	var exit *exec.ExitError
	err := process.Wait()
	if err == nil || errors.As(err, &exit) && exit.Sys().(syscall.WaitStatus).Signal() == signal {
		return nil
	}
	return fmt.Errorf("%s has failed: %w", m.name, err)
}

func (c *cluster) restart(ctx context.Context, m *member) error {
	if err := errors.Join(m.stop(syscall.SIGTERM), ctx.Err()); err != nil {
		return err
	}
	if err := c.spawn(m); err != nil {
		return err
	}
	return c.waitUntilReady(ctx, m)
}

func (c *cluster) remove() (err error) {
	for _, m := range c.members {
		err = errors.Join(err, m.stop(syscall.SIGKILL))
		if m.cgroup != "" {
			err = errors.Join(err, os.Remove(m.cgroup))
		}
	}
	return errors.Join(err, os.RemoveAll(c.directory))
}
