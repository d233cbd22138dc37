package main

import (
	"log"
	"maps"
	"slices"
)

// The JetStream options of a server, of its `limits` and of an account that have a key with the same meaning.
var jetStreamKeys = map[string]string{
	"domain":                  "domain",
	"max_streams":             "max_streams",
	"max_consumers":           "max_consumers",
	"max_ack_pending":         "max_ack_pending",
	"max_request_batch":       "max_request_batch",
	"max_mem":                 "max_memory_bytes",
	"max_memory":              "max_memory_bytes",
	"max_file":                "max_file_bytes",
	"max_store":               "max_file_bytes",
	"memory_max_stream_bytes": "max_memory_stream_bytes",
	"store_max_stream_bytes":  "max_file_stream_bytes",
	"max_stream_bytes":        "max_bytes_required",
	"max_bytes_required":      "max_bytes_required",
}

// isEnabled reads the value of a `jetstream` option.
func isEnabled(value any) bool {
	if section, isBlock := value.(block); isBlock {
		return section["enabled"] != false
	}
	return value == true || value == "enabled" || value == "enable"
}

// mainAccount returns the account that the one tenant stands for: that of `no_auth_user`, or else the first one with
// JetStream. It returns nil if there is neither. An account with imports is never chosen, because the tester replaces
// imports by letting all accounts share the tenant of the exporting one.
func mainAccount(options block) (found block) {
	accounts := child(options, "accounts")
	for _, name := range slices.Sorted(maps.Keys(accounts)) {
		account := child(accounts, name)
		if account["imports"] != nil {
			continue
		}
		for _, user := range list(account["users"]) {
			if name := user.(block)["user"]; name != nil && name == options["no_auth_user"] {
				return account
			}
		}
		if found == nil && isEnabled(account["jetstream"]) {
			found = account
		}
	}
	return found
}

// translateJetStream adds the keys of `[jetstream]` to the settings.
func translateJetStream(options, settings block) {
	if !isEnabled(options["jetstream"]) {
		settings["jetstream.enabled"] = false
	}
	server, account := child(options, "jetstream"), mainAccount(options)
	if account != nil && !isEnabled(account["jetstream"]) {
		settings["jetstream.disabled_tenants"] = []string{""}
	}
	for _, section := range []block{server, child(server, "limits"), child(account, "jetstream")} {
		for name, value := range section {
			if number, isNumber := value.(int64); isNumber && number < 0 {
				continue
			}
			if key, found := jetStreamKeys[name]; found {
				settings["jetstream."+key] = value
			} else if !slices.Contains([]string{"enabled", "store_dir", "limits"}, name) {
				log.Printf("the option jetstream.%s has no counterpart and is ignored", name)
			}
		}
	}
}
