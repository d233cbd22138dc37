import { useGet } from "@/api/queries";
import { IdentityContext, useLoginStatus } from "@/api/session";
import { CALLBACK_PATH } from "@/api/singleSignOn";
import { useUrl } from "@/lib/url";
import { Loaded } from "@/ui/states";
import { LoginPage } from "./LoginPage";
import { Shell } from "./Shell";

/** Chooses between the login page and the console. */
export function App() {
  const login = useLoginStatus();
  const onLoginPage = ["/login", CALLBACK_PATH].includes(useUrl().pathname);
  return (
    <Loaded query={login}>
      {(status) => (!onLoginPage && (status.session || status.anonymous) ? <Console /> : <LoginPage status={status} />)}
    </Loaded>
  );
}

function Console() {
  const identity = useGet("/whoami", {}, { poll: false });
  return (
    <Loaded query={identity}>
      {(identity) => (
        <IdentityContext value={identity}>
          <Shell />
        </IdentityContext>
      )}
    </Loaded>
  );
}
