// The light or dark theme. It follows the system until the user chooses one.

import { computed, effect, signal } from "@preact/signals";

const THEME_KEY = "alluvium.theme";

const darkQuery = matchMedia("(prefers-color-scheme: dark)");
const isSystemDark = signal(darkQuery.matches);
darkQuery.addEventListener("change", () => (isSystemDark.value = darkQuery.matches));
const chosen = signal(localStorage.getItem(THEME_KEY));

/** "light" or "dark". */
export const theme = computed(() => chosen.value ?? (isSystemDark.value ? "dark" : "light"));
effect(() => void (document.documentElement.dataset.theme = theme.value));

export function toggleTheme() {
  chosen.value = theme.value === "dark" ? "light" : "dark";
  localStorage.setItem(THEME_KEY, chosen.value);
}
