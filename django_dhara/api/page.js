// Starts Swagger UI. A token is kept only in memory, so it is gone when the page is closed or reloaded.
"use strict";
{
  const form = document.querySelector("#token-form");
  const { csrf } = document.body.dataset;

  const show = (spec, token) => {
    // A page cannot set the session's cookie, so do not ask for it. The browser sends it anyway.
    delete spec.components.securitySchemes.session;
    for (const operation of Object.values(spec.paths).flatMap(Object.values)) {
      operation.security = operation.security.filter((each) => each.token);
    }
    const ui = SwaggerUIBundle({
      spec,
      dom_id: "#swagger-ui",
      deepLinking: true,
      defaultModelsExpandDepth: 0, // drawing all schemas at once is slow
      validatorUrl: null,
      persistAuthorization: false,
      showMutatedRequest: false, // keeps the CSRF token out of the commands to copy
      requestInterceptor: (request) => {
        if (csrf) request.headers["X-CSRFToken"] = csrf;
        return request;
      },
      onComplete: () => token && ui.preauthorizeApiKey("token", token),
    });
  };

  const load = async (token) => {
    try {
      const response = await fetch("openapi.json", { headers: token ? { Authorization: `Bearer ${token}` } : {} });
      const body = await response.json();
      if (!response.ok) throw new Error(body.detail);
      show(body, token);
    } catch (error) {
      document.querySelector("[role=alert]").textContent = `Could not load the endpoints: ${error.message}`;
    }
  };

  document.documentElement.classList.toggle("dark-mode", matchMedia("(prefers-color-scheme: dark)").matches);
  // Keep the browser from remembering what is typed into Swagger UI's own field for the token.
  document.addEventListener("focusin", ({ target }) => {
    if (target.matches(".auth-container input")) target.autocomplete = "off";
  });
  if (form) {
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      load(form.querySelector("input").value.trim());
    });
  } else {
    load();
  }
}
