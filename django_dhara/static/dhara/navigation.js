/* The tabs. Where the admin's sidebar shows the same links, they are hidden, and the sidebar takes their role. */
"use strict";

(() => {
    const tabs = [...document.querySelectorAll(".dhara-nav a")];

    // Django marks every entry whose URL is part of the current one, and its links do not keep the chosen database.
    for (const link of document.querySelectorAll("#nav-sidebar .app-dhara th a")) {
        const tab = tabs.find((each) => each.textContent === link.textContent);
        if (tab) {
            const isCurrent = tab.hasAttribute("aria-current");
            link.href = tab.href;
            link.ariaCurrent = isCurrent ? "page" : null;
            link.closest("tr").classList.toggle("current-model", isCurrent);
        }
    }

    // On a phone, these tabs and those of a list scroll sideways. Bring the current ones into view.
    for (const tab of document.querySelectorAll(".dhara-nav [aria-current], .dhara-filters .dhara-segments [aria-current]")) {
        const [link, row] = [tab, tab.parentElement].map((element) => element.getBoundingClientRect());
        tab.parentElement.scrollLeft += link.left + link.width / 2 - row.left - row.width / 2;
    }
})();
