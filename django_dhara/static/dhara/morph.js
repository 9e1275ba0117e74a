/* dharaMorph(old, fresh) updates a part of the page to match a new version. It changes only what differs, so nothing
   flickers, and focus, selection, scroll position and expanded sections are kept. Rows keep their identity when others
   are added or removed, so the button that has the focus or is under the pointer never turns into another row's.
   Nothing changes while a control is being pressed, nor between the two clicks of a double click. */
"use strict";

const dharaMorph = (() => {
    /* Keep attributes that were set by scripts or by the user. */
    const KEPT = new Set(["open", "hidden"]);
    const OURS = "[role=status].dhara-said, .dhara-pause, .dhara-readout, .dhara-counter, .dhara-menu[open]";

    const DOUBLE_CLICK_MS = 500;
    const postponed = new Map();
    let isPressed = false;
    let timer = 0;

    function press(event) {
        if (event.target.closest?.("a, button, input, select, summary")) {
            clearTimeout(timer);
            isPressed = true;
        }
    }

    function release() {
        clearTimeout(timer);
        timer = setTimeout(() => {
            isPressed = false;
            postponed.forEach((fresh, old) => morph(old, fresh));
            postponed.clear();
        }, DOUBLE_CLICK_MS);
    }

    addEventListener("pointerdown", press, true);
    addEventListener("keydown", (event) => event.key === " " && press(event), true);
    for (const type of ["pointerup", "pointercancel", "keyup", "blur", "contextmenu"]) {
        addEventListener(type, release);
    }

    function morph(old, fresh) {
        if (isPressed) {
            postponed.set(old, fresh);
            return;
        }
        const focused = document.activeElement;
        change(old, fresh);
        if (focused && focused !== document.activeElement && focused.isConnected) {
            focused.focus({ preventScroll: true }); // its row was moved
        }
        document.dispatchEvent(new Event("dhara:refreshed"));
    }

    function change(old, fresh) {
        if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName || old.id !== fresh.id) {
            old.replaceWith(fresh.cloneNode(true));
            return;
        }
        if (old.nodeType !== Node.ELEMENT_NODE) {
            if (old.nodeValue !== fresh.nodeValue) {
                old.nodeValue = fresh.nodeValue;
            }
            return;
        }
        if (old.matches(OURS) || old.isEqualNode(fresh)) {
            return;
        }
        changeAttributes(old, fresh);
        changeChildren(old, fresh);
    }

    function changeAttributes(old, fresh) {
        for (const { name } of [...old.attributes]) {
            if (!fresh.hasAttribute(name) && !KEPT.has(name)) {
                old.removeAttribute(name);
            }
        }
        for (const { name, value } of fresh.attributes) {
            if (old.getAttribute(name) !== value && !KEPT.has(name)) {
                old.setAttribute(name, value);
            }
        }
    }

    function changeChildren(old, fresh) {
        const wanted = keys(fresh);
        const known = new Map(keys(old).filter(([, key]) => key).map(([node, key]) => [key, node]));
        const staying = new Set(wanted.map(([, key]) => key));
        for (const [key, node] of known) {
            if (!staying.has(key)) {
                node.remove();
                known.delete(key);
            }
        }
        const rows = new Set(known.values());
        let place = old.firstChild;
        for (const [child, key] of wanted) {
            let mine = known.get(key);
            if (mine) {
                while (place && place !== mine && !rows.has(place)) {
                    place = without(place);
                }
            } else if (!key && place && !rows.has(place)) {
                mine = place;
            }
            if (!mine) {
                old.insertBefore(child.cloneNode(true), place);
                continue;
            }
            if (mine === place) {
                place = place.nextSibling;
            } else {
                old.insertBefore(mine, place);
            }
            change(mine, child);
        }
        while (place) {
            place = without(place);
        }
    }

    function without(node) {
        const next = node.nextSibling;
        node.remove();
        return next;
    }

    /* Returns the children with a key for each: its id, the link target of a row, or its position among elements of the
       same kind. Text nodes are matched by position only. */
    function keys(parent) {
        const seen = new Map();
        return [...parent.childNodes].map((node) => {
            const known = name(node);
            const number = (seen.get(known) || 0) + 1;
            seen.set(known, number);
            return [node, known && `${known} ${number}`];
        });
    }

    function name(node) {
        if (node.nodeType !== Node.ELEMENT_NODE) {
            return "";
        }
        const address = node.matches("tr, li") && node.querySelector("a[href]")?.getAttribute("href");
        return node.id || address || node.nodeName;
    }

    return morph;
})();
