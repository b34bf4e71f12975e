// Package process runs one member as a process: it finds the program, learns when and where the member serves, and keeps its log.
package process

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// stopTimeout is how long a member may take to end when it is asked; then it is killed.
const stopTimeout = 10 * time.Second

// logLines is how many lines of the log an error shows.
const logLines = 20

// Program returns the path of the server's program: given, $KELSON, or the first `kelson` on the PATH.
func Program(given string) (string, error) {
	if given != "" {
		return given, nil
	}
	if given = os.Getenv("KELSON"); given != "" {
		return given, nil
	}
	path, err := exec.LookPath("kelson")
	if err != nil {
		return "", errors.New("no kelson program: put it on the PATH, or set KELSON to its path")
	}
	return path, nil
}

// Process is a running or ended `kelson dev`. It ends with this program at the latest.
type Process struct {
	command   *exec.Cmd
	log       *os.File
	ready     chan struct{}
	ended     chan struct{}
	endpoints []string // written before ready is closed
	control   string   // likewise
	err       error    // written before ended is closed
}

// Start runs the program with etcd's flags. What it logs is added to the file log, and told to a listener, if there is one.
func Start(program string, flags []string, log *os.File, listener io.Writer) (*Process, error) {
	command := exec.Command(program, append([]string{"dev"}, flags...)...)
	command.Stderr = log
	if listener != nil {
		command.Stderr = io.MultiWriter(log, listener)
	}
	// Signals of a terminal are for the tests, which then end their members.
	command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	stdout, err := command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	process := &Process{command: command, log: log, ready: make(chan struct{}), ended: make(chan struct{})}
	go process.follow(stdout)
	return process, nil
}

func (p *Process) follow(stdout io.Reader) {
	reader := bufio.NewReader(stdout)
	var said struct {
		Endpoints []string `json:"endpoints"`
		Control   string   `json:"control"`
	}
	line, err := reader.ReadBytes('\n')
	if err == nil && json.Unmarshal(line, &said) == nil && len(said.Endpoints) > 0 {
		p.endpoints, p.control = said.Endpoints, said.Control
		close(p.ready)
	}
	_, readErr := io.Copy(io.Discard, reader)
	p.err = errors.Join(p.command.Wait(), readErr)
	close(p.ended)
}

// Ready is closed when the member serves.
func (p *Process) Ready() <-chan struct{} { return p.ready }

// Ended is closed when the process has ended.
func (p *Process) Ended() <-chan struct{} { return p.ended }

// Endpoints returns the URLs for clients of a member that is ready.
func (p *Process) Endpoints() []string { return p.endpoints }

// Await returns when the member serves, or with an error that shows its log when it has ended, or not begun in time.
func (p *Process) Await(timeout time.Duration) error {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-p.ready:
		return nil
	case <-p.ended:
		return p.Failure("kelson ended")
	case <-timer.C:
		return p.Failure(fmt.Sprintf("kelson does not serve after %v", timeout))
	}
}

// Failure makes an error of a text and the log.
func (p *Process) Failure(text string) error {
	lines := strings.Split(strings.TrimSpace(ReadLog(p.log)), "\n")
	if len(lines) > logLines {
		// What is wrong with a flag stands before the usage, everything else at the end.
		lines = append(append(lines[:3:3], "..."), lines[len(lines)-logLines+4:]...)
	}
	return errors.New(text + "\n" + strings.Join(lines, "\n"))
}

// Signal sends a signal; an ended process is an error.
func (p *Process) Signal(signal syscall.Signal) error { return p.command.Process.Signal(signal) }

// Stop asks the process to end, also if it is paused, and waits until it has. A second call does nothing.
func (p *Process) Stop() error {
	if err := errors.Join(p.Signal(syscall.SIGTERM), p.Signal(syscall.SIGCONT)); err != nil {
		if !errors.Is(err, os.ErrProcessDone) {
			return err
		}
	}
	select {
	case <-p.ended:
		return nil
	case <-time.After(stopTimeout):
		return p.Kill()
	}
}

// Kill ends the process at once, as a crash does, and returns when it is gone.
func (p *Process) Kill() error {
	if err := p.Signal(syscall.SIGKILL); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	<-p.ended
	return nil
}

// Err says how the process ended; nil before, and when it ended well.
func (p *Process) Err() error {
	select {
	case <-p.ended:
		return p.err
	default:
		return nil
	}
}
