package embed

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"kelson.invalid/kelson/internal/process"
)

// startTimeout is how long a lone member may take until it serves.
const startTimeout = 30 * time.Second

// Etcd is a running member.
type Etcd struct {
	// Clients are where it listens for clients.
	Clients []Listener
	// Server is the member itself.
	Server *Server

	config Config
	errs   chan error
}

// Listener is what tests ask of a net.Listener.
type Listener struct{ address net.Addr }

// Addr returns the address, with its port.
func (l Listener) Addr() net.Addr { return l.address }

// Server is the member's process.
type Server struct {
	process *process.Process
	log     *os.File
	stopped chan struct{}
	isAsked atomic.Bool // to stop, so that its end is no failure
}

// StartEtcd starts a member. A lone one serves when it returns, and what hinders it is the error; one of several waits for the others, so that
// it is returned at once: see Server.ReadyNotify and Err.
func StartEtcd(config *Config) (*Etcd, error) {
	program, err := process.Program(config.Program)
	if err != nil {
		return nil, err
	}
	if config.ZapLoggerBuilder != nil {
		if err := config.ZapLoggerBuilder(config); err != nil {
			return nil, err
		}
	}
	etcd := &Etcd{config: *config, errs: make(chan error, 1)}
	if err := etcd.choosePorts(); err != nil {
		return nil, err
	}
	log, err := process.NewLog()
	if err != nil {
		return nil, err
	}
	var listener io.Writer
	if config.logger != nil {
		listener = &lines{logger: config.logger}
	}
	started, err := process.Start(program, etcd.config.arguments(), log, listener)
	if err != nil {
		return nil, errors.Join(err, log.Close())
	}
	etcd.Server = &Server{process: started, log: log, stopped: make(chan struct{})}
	go etcd.watch()
	if !strings.Contains(config.InitialCluster, ",") && config.ClusterState != ClusterStateFlagExisting {
		if err := started.Await(startTimeout); err != nil {
			etcd.Close()
			return nil, err
		}
	}
	return etcd, nil
}

// choosePorts gives clients' URLs with port 0 a free one, and tells it as theirs.
func (e *Etcd) choosePorts() error {
	chosen := make([]url.URL, len(e.config.ListenClientUrls))
	for i, listen := range e.config.ListenClientUrls {
		if listen.Port() == "0" {
			port, err := process.FreePort()
			if err != nil {
				return err
			}
			listen.Host = fmt.Sprintf("%s:%d", listen.Hostname(), port)
		}
		address, err := net.ResolveTCPAddr("tcp", listen.Host)
		if err != nil {
			return fmt.Errorf("listen-client-urls: %w", err)
		}
		chosen[i] = listen
		e.Clients = append(e.Clients, Listener{address})
	}
	advertised := make([]url.URL, len(e.config.AdvertiseClientUrls))
	for i, advertise := range e.config.AdvertiseClientUrls {
		if advertise.Port() == "0" && i < len(chosen) {
			advertise.Host = chosen[i].Host
		}
		advertised[i] = advertise
	}
	e.config.ListenClientUrls, e.config.AdvertiseClientUrls = chosen, advertised
	return nil
}

// watch tells whoever asks Err of an end that nobody wanted.
func (e *Etcd) watch() {
	<-e.Server.process.Ended()
	if !e.Server.isAsked.Load() {
		e.errs <- e.Server.process.Failure("kelson ended")
	}
	close(e.errs)
	close(e.Server.stopped)
}

// Config returns the configuration, with the ports that were chosen.
func (e *Etcd) Config() Config { return e.config }

// Err gets the reason when the member ends by itself, and is closed when it has ended.
func (e *Etcd) Err() <-chan error { return e.errs }

// Close ends the member and returns when it is gone. A second call does nothing.
func (e *Etcd) Close() { e.Server.Stop() }

// Log returns what the member has logged.
func (e *Etcd) Log() string { return process.ReadLog(e.Server.log) }

// ReadyNotify is closed when the member serves.
func (s *Server) ReadyNotify() <-chan struct{} { return s.process.Ready() }

// Stop ends the member and returns when it is gone.
func (s *Server) Stop() {
	s.isAsked.Store(true)
	if err := s.process.Stop(); err != nil {
		panic(fmt.Sprintf("a child of this process cannot be ended: %v", err))
	}
	<-s.stopped
}

// StopNotify is closed when the member has ended.
func (s *Server) StopNotify() <-chan struct{} { return s.stopped }
