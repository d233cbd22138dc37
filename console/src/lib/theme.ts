import { createStore } from "./store";

type Theme = "light" | "dark";

const saved = localStorage.getItem("theme");
const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
const theme = createStore<Theme>(saved === "light" || saved === "dark" ? saved : preferred);
document.documentElement.dataset.theme = theme.get();

export const useTheme = theme.useValue;

export function toggleTheme() {
  theme.set(theme.get() === "dark" ? "light" : "dark");
  localStorage.setItem("theme", theme.get());
  document.documentElement.dataset.theme = theme.get();
}
