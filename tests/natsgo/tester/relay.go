package main

import (
	"bufio"
	"bytes"
	"io"
	"net"
	"time"
)

// relaysClients makes the tester own the client port of each server. The port then accepts connections from the moment
// in which the start of the server is requested, like that of a nats-server that runs inside the tester.
var relaysClients = false

// pauseAfter makes the relay wait after each line from the server that contains this text, unless the text is empty.
var pauseAfter = ""

const pause = 200 * time.Millisecond

// relay forwards the connections to the client port of a server, which listens on another port.
type relay struct {
	public, inner string
	listener      net.Listener
}

// newRelay returns nil if clients connect directly.
func newRelay() (*relay, error) {
	if !relaysClients {
		return nil, nil
	}
	port, err := reservePort()
	return &relay{inner: address(port)}, err
}

// configure moves the listener of the server to the inner port.
func (r *relay) configure(settings block) {
	if r != nil {
		r.public, settings["nats.listen"] = settings["nats.listen"].([]string)[0], []string{r.inner}
	}
}

func (r *relay) open() error {
	if r == nil {
		return nil
	}
	listener, err := net.Listen("tcp", r.public)
	if err != nil {
		return err
	}
	r.listener = listener
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go r.forward(client)
		}
	}()
	return nil
}

func (r *relay) close() {
	if r != nil && r.listener != nil {
		_ = r.listener.Close()
	}
}

// forward waits until the server listens, and copies the bytes in both directions.
func (r *relay) forward(client net.Conn) {
	defer client.Close()
	var server net.Conn
	isConnected := func() bool {
		var err error
		server, err = net.Dial("tcp", r.inner)
		return err == nil
	}
	if !eventually(isConnected) {
		return
	}
	go func() { _, _ = io.Copy(server, client); _ = server.Close() }()
	if pauseAfter == "" {
		_, _ = io.Copy(client, server)
	} else {
		copyWithPauses(client, server)
	}
}

func copyWithPauses(client io.Writer, server io.Reader) {
	lines := bufio.NewReader(server)
	for {
		line, readError := lines.ReadBytes('\n')
		if _, writeError := client.Write(line); readError != nil || writeError != nil {
			return
		}
		if bytes.Contains(line, []byte(pauseAfter)) {
			time.Sleep(pause)
		}
	}
}
