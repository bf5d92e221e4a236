apiVersion: v1
kind: Config
current-context: e2e
contexts: [{ name: e2e, context: { cluster: e2e, user: admin } }]
clusters: [{ name: e2e, cluster: { server: "$api_server", certificate-authority: "$pki/ca.crt" } }]
users: [{ name: admin, user: { client-certificate: "$pki/admin.crt", client-key: "$pki/admin.key" } }]
