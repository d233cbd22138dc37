// The entry of the lazily loaded dialogs.

import "@/styles/rule-editor.css";

export { EditRuleDialog, RuleDialog } from "./RuleDialog";
export { TableDialog } from "./TableDialog";
