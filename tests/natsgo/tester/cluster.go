package main

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/nats-io/nats-server/v2/conf"
	"github.com/synadia-io/orbit.go/ntf/backend"
)

// nodesPerServer is the size of the cluster that stands for a single nats-server. 1 runs a single node.
var nodesPerServer = 1

// restartsStorage makes the storage nodes stop and start with their server, so that the state in memory is lost.
var restartsStorage = false

// cluster is the RobustMQ cluster of one instance.
//
// The servers of a JetStream cluster have all roles. A cluster of core NATS works without a quorum, so its servers are
// only brokers, and a further node stores the state.
type cluster struct {
	name, secret string
	servers      []*server
	members      map[*server]*member
	// storage has the nodes without the role broker, which the test does not know.
	storage  []*member
	voters   []*member
	isFormed bool
}

// member is one node of a cluster.
type member struct {
	name, address, adminAddress string
	roles                       []string
	isRunning                   bool
	// These fields are set only for a storage node.
	command *exec.Cmd
	config  []byte
}

// newCluster returns the cluster for the servers of a plan, or nil if it has a single node.
func newCluster(plan *backend.InstancePlan, servers []*server) (*cluster, error) {
	roles, storageNodes := []string{"broker", "meta", "engine"}, 0
	options, err := conf.ParseFile(filepath.Join(servers[0].dir, "nats.conf"))
	switch {
	case err != nil:
		return nil, err
	case plan.Kind == "server" && nodesPerServer == 1:
		return nil, nil
	case plan.Kind == "server":
		storageNodes = nodesPerServer - 1
	case !isEnabled(options["jetstream"]):
		roles, storageNodes = []string{"broker"}, 1
	}
	c := &cluster{name: servers[0].cluster, secret: rand.Text() + rand.Text(), servers: servers}
	c.members = map[*server]*member{}
	for index := range storageNodes + len(servers) {
		port, portErr := reservePort()
		adminPort, adminErr := reservePort()
		if err := errors.Join(portErr, adminErr); err != nil {
			return nil, err
		}
		m := &member{name: fmt.Sprintf("storage%d", index), address: address(port), adminAddress: address(adminPort)}
		if index < storageNodes {
			m.roles = []string{"meta", "engine"}
			c.storage = append(c.storage, m)
		} else {
			s := servers[index-storageNodes]
			m.roles, m.adminAddress, c.members[s] = roles, s.adminAddress, m
		}
		if len(m.roles) > 1 {
			c.voters = append(c.voters, m)
		}
	}
	return c, nil
}

// addSettings adds the section `[cluster]` of a member.
func (c *cluster) addSettings(m *member, settings block) {
	var peers []string
	for _, voter := range c.voters {
		peers = append(peers, voter.address)
	}
	delete(settings, "storage.engine")
	maps.Copy(settings, block{
		"cluster.name": c.name, "cluster.listen": m.address, "cluster.peers": peers, "cluster.roles": m.roles,
		"cluster.secret": c.secret, "cluster.client_host": "localhost", "cluster.data_shards": 1,
		"cluster.replication_factor": replicationFactor,
	})
}

// configure completes the settings of a server. The storage nodes get those of the first server, without its listeners.
func (c *cluster) configure(s *server, settings block) error {
	if c == nil {
		return nil
	}
	c.addSettings(c.members[s], settings)
	if s != c.servers[0] {
		return nil
	}
	for _, m := range c.storage {
		own, dir := maps.Clone(settings), filepath.Join(s.root, m.name)
		for key := range own {
			if strings.HasSuffix(key, "listen") {
				own[key] = []string{}
			}
		}
		maps.Copy(own, block{"node.name": m.name, "data_dir": filepath.Join(dir, "data"), "http.listen": []string{m.adminAddress}})
		c.addSettings(m, own)
		if err := m.apply(s, dir, encodeSettings(own)); err != nil {
			return err
		}
	}
	return nil
}

// apply starts a storage node with a configuration, or changes it in the way in which that of `s` changes: with a
// reload if `s` is running, and otherwise with a restart.
func (m *member) apply(s *server, dir string, config []byte) error {
	if bytes.Equal(m.config, config) {
		return nil
	}
	m.config = config
	if err := writeFiles(dir, backend.File{Path: "robust.toml", Data: config, Mode: 0o600}); err != nil {
		return err
	}
	if s.process != nil {
		return m.command.Process.Signal(syscall.SIGHUP)
	}
	m.stop()
	m.command = exec.Command(s.binary, "start", "--config", filepath.Join(dir, "robust.toml"))
	m.command.Stderr, m.isRunning = os.Stderr, true
	return m.command.Start()
}

func (m *member) stop() {
	if m.command != nil && m.command.Process != nil {
		_ = m.command.Process.Kill()
		_ = m.command.Wait()
	}
}

// stopStorage stops the storage nodes until the next start of their server.
func (c *cluster) stopStorage() {
	if c != nil {
		for _, m := range c.storage {
			m.stop()
			m.command, m.config = nil, nil
		}
	}
}

func (c *cluster) setRunning(s *server, isRunning bool) {
	if c != nil {
		c.members[s].isRunning = isRunning
	}
}

// isReady reports whether a started server serves clients, or has to wait for servers that are not running.
func (c *cluster) isReady(s *server) bool {
	if c == nil {
		return s.call("GET", "/health/ready", nil) == nil
	}
	running := 0
	for _, voter := range c.voters {
		if voter.isRunning {
			running++
		}
	}
	return !c.isFormed || 2*running <= len(c.voters) || s.call("GET", "/health/ready", nil) == nil
}

// form initializes the cluster, which needs all its nodes. It waits until every server is ready, and knows that all nodes
// are online and that all voters are in sync.
func (c *cluster) form() error {
	if c == nil {
		return nil
	}
	isInitialized := func() bool { return c.call(c.voters[0], "POST", "/init", nil) }
	isComplete := func() bool {
		return !slices.ContainsFunc(c.servers, func(s *server) bool {
			online, voters := c.count(c.members[s])
			isWhole := online == len(c.storage)+len(c.servers) && voters == min(len(c.voters), replicationFactor)
			return !isWhole || s.call("GET", "/health/ready", nil) != nil
		})
	}
	if !eventually(isInitialized) || !eventually(isComplete) {
		return errors.New("the cluster did not form")
	}
	c.isFormed = true
	options, err := c.servers[0].configure()
	if err != nil {
		return err
	}
	return c.servers[0].createRoles(options)
}

// waitUntilMissed waits until the other brokers of a core NATS cluster have noticed that a server has stopped. The tests
// assume that, because nats-server notices it at once.
func (c *cluster) waitUntilMissed() {
	if c == nil || len(c.storage) == 0 || !c.isFormed {
		return
	}
	var running []*member
	for _, m := range c.members {
		if m.isRunning {
			running = append(running, m)
		}
	}
	for _, m := range running {
		eventually(func() bool {
			online, _ := c.count(m)
			return online == len(c.storage)+len(running)
		})
	}
}

func eventually(condition func() bool) bool {
	for deadline := time.Now().Add(startTimeout); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// replicationFactor is the number of voters of each shard.
const replicationFactor = 5

// count returns the numbers of online nodes and of voters in sync, as a member knows them. A voter is left out for
// each replica that the data shard still lacks.
func (c *cluster) count(m *member) (online, voters int) {
	var view struct {
		Nodes []struct {
			Online  bool
			Replica string
			InSync  bool `json:"in_sync"`
		}
		Shards []struct{ Replicas []struct{ Voter bool } }
	}
	c.call(m, "GET", "", &view)
	for _, node := range view.Nodes {
		if node.Online {
			online++
		}
		if node.Replica == "voter" && node.InSync {
			voters++
		}
	}
	missing := min(voters, replicationFactor)
	for _, shard := range view.Shards {
		for _, replica := range shard.Replicas {
			if replica.Voter {
				missing--
			}
		}
	}
	return online, voters - missing
}

// call sends a request to the cluster API of a member. It reports whether the request has succeeded.
func (c *cluster) call(m *member, method, path string, result any) bool {
	request, err := http.NewRequest(method, "http://"+m.adminAddress+"/api/v1/cluster"+path, strings.NewReader("{}"))
	if err != nil {
		return false
	}
	request.Close = true
	request.Header = http.Header{"Content-Type": {"application/json"}, "Cluster-Secret": {c.secret}}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return false
	}
	defer response.Body.Close()
	_ = json.NewDecoder(response.Body).Decode(result)
	return response.StatusCode < 300
}
