package main

import (
	"fmt"
	"strings"
)

// translateLeafnodes adds the listener and the first remote of the block `leafnodes`.
func translateLeafnodes(leafnodes, settings block) {
	if port := leafnodes["port"]; port != nil {
		settings["leafnode.listen"] = []string{address(port)}
	}
	if remotes := list(leafnodes["remotes"]); len(remotes) > 0 {
		_, hub, _ := strings.Cut(fmt.Sprint(remotes[0].(block)["url"]), "://")
		settings["leafnode.urls"] = []string{"nats-leaf://" + hub}
	}
}
