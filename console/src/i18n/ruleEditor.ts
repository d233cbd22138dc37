import { locale } from ".";
import { ruleEditorEn } from "./ruleEditor.en";
import { ruleEditorZh } from "./ruleEditor.zh";

/** The texts of the editor for rules. They are not part of `t`, so that they are loaded with the editor. */
export const ruleEditor = locale === "en" ? ruleEditorEn : ruleEditorZh;
