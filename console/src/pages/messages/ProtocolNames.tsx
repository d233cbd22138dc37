import type { Schema } from "@/api/client";
import { t } from "@/i18n";
import { protocolName } from "@/lib/protocols";
import { ProtocolLabel } from "@/ui/Badge";
import { CopyButton, Snippet } from "@/ui/Copy";
import { commandsFor } from "./commands";

type Names = { names: Schema<"SubjectName">[] };

/** Shows the name of a subject in each protocol, with a button that copies the command to read it. */
export function ProtocolNames({ names }: Names) {
  return (
    <ul className="protocol-names">
      {names.map((name) => {
        const commands = commandsFor(name);
        return (
          <li key={name.protocol}>
            <span className="inline">
              <ProtocolLabel protocol={name.protocol} />
              <span className="muted">{name.exchange}</span>
            </span>
            {commands && (
              <CopyButton text={commands.read} label={t.explorer.copyCommand(protocolName(name.protocol))} />
            )}
            <code>{name.name ?? t.explorer.noName}</code>
          </li>
        );
      })}
    </ul>
  );
}

export function CommandList({ names }: Names) {
  return (
    <div className="card-body">
      {(["read", "write"] as const).map((direction) => (
        <div key={direction} className="commands">
          <h3>{t.explorer.commands[direction]}</h3>
          {names
            .flatMap((name) => commandsFor(name) ?? [])
            .map((commands) => (
              <div key={commands.protocol}>
                <ProtocolLabel protocol={commands.protocol} />
                <Snippet text={commands[direction]} />
              </div>
            ))}
        </div>
      ))}
      <p className="muted">{t.explorer.commands.credentials}</p>
    </div>
  );
}
