//! A real Kubernetes cluster made by kubeadm, with our manifest and later our chart: three nodes, both families, and kube-proxy for one test only.
//!
//! Making a cluster takes a minute, so all tests share one and run in the order of their names. Each leaves the cluster working,
//! except the last two. Any test also runs alone.

mod shared;
mod step1_installation;
mod step2_pods;
mod step3_neighbours;
mod step3_services;
mod step3_ways_in;
mod step4_domain_names;
mod step4_explanations;
mod step4_guides;
mod step4_policy;
mod step4_policy_try;
mod step4_policy_ways;
mod step4_sctp;
mod step5_edge;
mod step5_gateway;
mod step5_mesh;
mod step5_outside;
mod step5_with_kube_proxy;
mod step6_faults;
mod step6_with_the_chart;
mod step7_membership;
mod step8_removal;
mod step9_newer_nft;
