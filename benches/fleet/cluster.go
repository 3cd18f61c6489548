// Runs three members on loopback, with their data in a temporary directory.

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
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
	cpuTime                  time.Duration // of the member's processes that have exited
}

type cluster struct {
	directory   string
	trust       *tls.Config
	members     []*member
	product     string  // kvd or etcd
	cores       float64 // each member's CPU limit, or 0 for none
	peakBytes   int64   // the most resident memory that any member has had
	peakThreads int64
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
	version, err := exec.Command(*server, "--version").Output()
	if err != nil {
		return fmt.Errorf("cannot run %s: %w", *server, err)
	}
	c.product = "etcd"
	if strings.Contains(string(version), "kvd Version") {
		c.product = "kvd"
	}
	if err := c.createCertificates(); err != nil {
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

func (c *cluster) createCertificate(options string) error {
	openssl := exec.Command("openssl", strings.Fields("req -x509 -nodes -newkey "+keyOptions[*keyType]+" "+options)...)
	openssl.Dir = c.directory
	if output, err := openssl.CombinedOutput(); err != nil {
		return fmt.Errorf("openssl: %w: %s", err, output)
	}
	return nil
}

// createCertificates creates the members' certificate, which is also the CA of the clients' certificate.
func (c *cluster) createCertificates() error {
	if err := c.createCertificate("-keyout tls.key -out tls.crt -subj /CN=member -addext subjectAltName=IP:127.0.0.1"); err != nil {
		return err
	}
	pem, err := os.ReadFile(filepath.Join(c.directory, "tls.crt"))
	c.trust = &tls.Config{RootCAs: x509.NewCertPool()}
	c.trust.RootCAs.AppendCertsFromPEM(pem)
	if err != nil || *login != "certificate" {
		return err
	}
	if err := c.createCertificate("-keyout app.key -out app.crt -subj /CN=app -CA tls.crt -CAkey tls.key " +
		"-addext basicConstraints=CA:FALSE"); err != nil {
		return err
	}
	identity, err := tls.LoadX509KeyPair(filepath.Join(c.directory, "app.crt"), filepath.Join(c.directory, "app.key"))
	c.trust.Certificates = []tls.Certificate{identity}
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
	if *login == "certificate" {
		process.Args = append(process.Args, "--client-cert-auth", "--trusted-ca-file", filepath.Join(c.directory, "tls.crt"))
	}
	// A member must not inherit the settings of a real cluster, such as its backup destination.
	process.Env = []string{}
	process.Stderr = os.Stderr
	if err := process.Start(); err != nil {
		return err
	}
	m.process = process
	return nil
}

// limitCPU moves the member into its own cgroup: below this program's in version 1, and beside it in version 2.
func (m *member) limitCPU(cores float64) error {
	if cores == 0 {
		return nil
	}
	// A throttled member pauses for the rest of its period, so keep that short. The quota must be at least 1 ms.
	periodMicros := max(10000, int(math.Ceil(1000/cores)))
	quotaMicros := max(1000, int(cores*float64(periodMicros)))
	memberships, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return err
	}
	var parent string
	var limit map[string]string
	if match := regexp.MustCompile(`[:,]cpu(?:,\w+)*:(.*)`).FindSubmatch(memberships); match != nil {
		parent = "cpu" + string(match[1])
		limit = map[string]string{"cpu.cfs_period_us": fmt.Sprint(periodMicros), "cpu.cfs_quota_us": fmt.Sprint(quotaMicros)}
	} else {
		_, group, _ := strings.Cut(string(memberships), "0::")
		parent = filepath.Dir(group)
		limit = map[string]string{"cpu.max": fmt.Sprint(quotaMicros, periodMicros)}
	}
	cgroup := filepath.Join("/sys/fs/cgroup", parent, fmt.Sprint("kvd-fleet-", os.Getpid(), "-", m.name))
	if err := os.Mkdir(cgroup, 0o755); err != nil && !errors.Is(err, os.ErrExist) {
		return fmt.Errorf("-per-core requires permission to create cgroups: %w", err)
	}
	m.cgroup = cgroup
	for file, value := range limit {
		if err := os.WriteFile(filepath.Join(cgroup, file), []byte(value), 0); err != nil {
			return err
		}
	}
	return os.WriteFile(filepath.Join(cgroup, "cgroup.procs"), fmt.Append(nil, m.process.Process.Pid), 0)
}

// notePeaks must be called before a member stops. Its final resource usage would include this program's memory.
func (c *cluster) notePeaks() error {
	for _, m := range c.members {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", m.process.Process.Pid))
		if err != nil {
			return err
		}
		_, memory, _ := strings.Cut(string(status), "VmHWM:")
		_, threadCount, _ := strings.Cut(string(status), "Threads:")
		var kibibytes, threads int64
		if errors.Join(errorOf(fmt.Sscan(memory, &kibibytes)), errorOf(fmt.Sscan(threadCount, &threads))) != nil {
			return fmt.Errorf("%s has exited: its status has no peak memory", m.name)
		}
		c.peakBytes = max(c.peakBytes, kibibytes<<10)
		c.peakThreads = max(c.peakThreads, threads)
	}
	return nil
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
	if state := process.ProcessState; state != nil {
		m.cpuTime += state.UserTime() + state.SystemTime()
	}
	if err == nil || errors.As(err, &exit) && exit.Sys().(syscall.WaitStatus).Signal() == signal {
		return nil
	}
	return fmt.Errorf("%s has failed: %w", m.name, err)
}

func (c *cluster) restart(ctx context.Context, m *member) error {
	if err := errors.Join(c.notePeaks(), m.stop(syscall.SIGTERM), ctx.Err()); err != nil {
		return err
	}
	if err := c.spawn(m); err != nil {
		return err
	}
	if err := c.waitUntilReady(ctx, m); err != nil {
		return err
	}
	return m.limitCPU(c.cores)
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
