# Health checks for Argo CD. Merge this file into its ConfigMap:
#
#   kubectl patch configmap argocd-cm -n argocd --patch-file charts/argocd-health.yaml
data:
  resource.customizations.health.lockstep.dev_ReplicatedService: &check |
    local status = obj.status or {}
    if status.observedGeneration ~= obj.metadata.generation then
      return {status = "Progressing", message = "waiting for the operator"}
    end
    local holding, ready = {}, {}
    for _, condition in ipairs(status.conditions or {}) do
      if condition.status == "True" then holding[condition.type] = condition end
      if condition.type == "Ready" then ready = condition end
    end
    local function verdict(health, condition)
      return {status = health, message = condition.message}
    end
    if holding.Stalled then return verdict("Degraded", holding.Stalled) end
    if ready.reason == "Stopped" then return verdict("Suspended", ready) end
    if holding.Reconciling then return verdict("Progressing", holding.Reconciling) end
    if holding.Ready then return verdict("Healthy", holding.Degraded or holding.SecurityWarning or ready) end
    if holding.Degraded or ready.reason == "NoProgress" then return verdict("Degraded", holding.Degraded or ready) end
    return verdict("Progressing", ready)
  resource.customizations.health.lockstep.dev_ReplicatedServiceBackup: *check
